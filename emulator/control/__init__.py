"""Fault injection into a running cluster: text commands and their HTTP endpoint."""

from emulator.control.commands import run, usage
from emulator.control.endpoint import Endpoint
from emulator.control.values import CommandError

__all__ = ["CommandError", "Endpoint", "run", "usage"]
