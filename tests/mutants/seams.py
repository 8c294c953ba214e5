"""The `Mutant` record and the patches that several mutants share."""

import copy
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, wraps
from inspect import signature
from typing import Any

import pytest

from conformance import embedded
from emulator.chart import render
from gpustack_delivery.node.plugin import Plugin, PluginOptions

Patch = pytest.MonkeyPatch
Mutation = Callable[[Patch], None]


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug, as a patch of the product, and the rules whose tests must catch it.

    A `legal` one is a variant that the contract allows, so its rules must pass.
    """

    apply: Mutation
    rules: tuple[str, ...]
    legal: bool = False

    @property
    def name(self) -> str:
        """Return the mutant's name on the command line."""
        return self.apply.__name__.replace("_", "-")


def breaks(*rules: str) -> Callable[[Mutation], Mutant]:
    """Return a decorator that turns a patch function into a mutant that must fail `rules`."""
    return lambda apply: Mutant(apply, rules)


def keeps(*rules: str) -> Callable[[Mutation], Mutant]:
    """Return a decorator that turns a patch function into a variant that must pass `rules`."""
    return lambda apply: Mutant(apply, rules, legal=True)


def replacing(owner: object, name: str) -> Callable[[Callable[..., Any]], Mutation]:
    """Return a decorator that turns a function into a patch that installs it as `owner.name`."""

    def replace(new: Callable[..., Any]) -> Mutation:
        _check_arguments(new, getattr(owner, name))
        return wraps(new)(lambda patch: patch.setattr(owner, name, new))

    return replace


def wrapping(owner: object, name: str) -> Callable[[Callable[..., Any]], Mutation]:
    """Like `replacing`, but the decorated function gets the original as its first argument."""
    original = getattr(owner, name)
    replace = replacing(owner, name)

    def wrap(new: Callable[..., Any]) -> Any:
        _check_arguments(partial(new, original), original)
        return replace(wraps(new)(lambda *args, **kwargs: new(original, *args, **kwargs)))

    return wrap


def _check_arguments(new: Callable[..., Any], original: Callable[..., Any]) -> None:
    """Raise TypeError if `new` does not accept the arguments of `original`, which it replaces."""
    taken = signature(original).parameters.values()
    positional = [None for one in taken if one.kind is one.POSITIONAL_OR_KEYWORD]
    needed = [one for one in taken if one.default is one.empty]
    by_name = {one.name: None for one in needed if one.kind is one.KEYWORD_ONLY}
    try:
        signature(new).bind_partial(*positional, **by_name)
    except TypeError as error:
        raise TypeError(f"{new} does not fit {original.__qualname__}: {error}") from None


class Overridden:
    """A proxy for an object, with some of its methods or attributes replaced."""

    def __init__(self, port: Any, **calls: Any) -> None:
        self._port = port
        self.__dict__.update(calls)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._port, name)


def change_ports(patch: Patch, **changes: Callable[[Any], Any]) -> None:
    """Wrap injected dependencies, such as `disk` or `mounts`, of the suite's in-process plugins."""

    def changed(options: PluginOptions, **ports: Any) -> Plugin:
        ports |= {name: change(ports[name]) for name, change in changes.items()}
        return Plugin(options, **ports)

    patch.setattr(embedded, "Plugin", changed)


def change_chart(patch: Patch, change: Callable[[Any], None]) -> None:
    """Apply a change to every object of the rendered chart before it is installed."""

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
