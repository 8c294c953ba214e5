"""Mutation tests of the suite: broken versions of the product, and the rules that catch them.

A mutant patches one place in the implementation before the in-process target starts it. Each of its
rules needs a test that fails with the patch and passes without it: a mutant that survives means
that the tests of that rule cannot fail. `make mutants` runs them all.

Every function under `@breaks` in a module of this package is a mutant; there is no other list.
One under `@keeps` is a legal variant, with which the contract's tests of its rules must pass.
"""

from collections.abc import Mapping
from importlib import import_module
from pkgutil import iter_modules
from typing import Final

from tests.mutants.seams import Mutant

_NOT_MUTANTS: Final = {"__main__", "forking"}
"""The modules that run the mutants. They are not searched for mutants."""

MUTANTS: Final[Mapping[str, Mutant]] = {
    found.name: found
    for module in iter_modules(__path__)
    if module.name not in _NOT_MUTANTS
    for found in vars(import_module(f"{__name__}.{module.name}")).values()
    if isinstance(found, Mutant)
}
"""Every mutant by its name."""
