"""Fault injection into a running cluster: text commands and their HTTP endpoint."""

from emulator.control.commands import CommandError, run, usage
from emulator.control.endpoint import Endpoint

__all__ = ["CommandError", "Endpoint", "run", "usage"]
