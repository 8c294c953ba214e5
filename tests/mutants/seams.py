"""The `Mutant` record and the patches that several mutants share."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from conformance import embedded
from emulator.chart import render
from gpustack_delivery.node.plugin import Plugin, PluginOptions

Patch = pytest.MonkeyPatch


@dataclass(frozen=True, slots=True)
class Mutant:
    """A patch of the product, and the rules that must each fail with it."""

    apply: Callable[[Patch], None]
    rules: tuple[str, ...]

    @property
    def name(self) -> str:
        """Return its name on the command line."""
        return self.apply.__name__.replace("_", "-")


def breaks(*rules: str) -> Callable[[Callable[[Patch], None]], Mutant]:
    """Make a mutant of a function that patches the implementation, and name what it breaks."""
    return lambda apply: Mutant(apply, rules)


class Overridden:
    """A port with some of its calls or facts replaced."""

    def __init__(self, port: Any, **calls: Any) -> None:
        self._port = port
        self.__dict__.update(calls)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._port, name)


def change_ports(patch: Patch, **changes: Callable[[Any], Any]) -> None:
    """Wrap some of the ports that embedded plugins get."""

    def changed(options: PluginOptions, **ports: Any) -> Plugin:
        ports |= {name: change(ports[name]) for name, change in changes.items()}
        return Plugin(options, **ports)

    patch.setattr(embedded, "Plugin", changed)


def change_chart(patch: Patch, change: Callable[[Any], None]) -> None:
    """Install what the chart renders with every object changed in place."""

    def rendered(*args: Any, **named: Any) -> list[Any]:
        found = copy.deepcopy(render(*args, **named))
        for body in found:
            change(body)
        return found

    patch.setattr(embedded, "render", rendered)


def do_nothing(*_: Any) -> None:
    """Do nothing."""


def never(*_: Any) -> bool:
    """Return False."""
    return False
