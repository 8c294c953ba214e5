"""Python evaluates annotations when they are asked for, as `inspect.signature` and mocks do."""

import importlib
import inspect
import pkgutil
from annotationlib import get_annotations

import pytest


def annotated(owner, module):
    """Yield a module or a class, and all the functions and classes that it defines."""
    yield owner
    for name, member in list(vars(owner).items()):
        wrapped = getattr(member, "__func__", None) or getattr(member, "fget", member)
        if getattr(wrapped, "__module__", None) != module or name.startswith("__annotate"):
            continue
        if inspect.isfunction(wrapped):
            yield wrapped
        elif inspect.isclass(wrapped):
            yield from annotated(wrapped, module)


@pytest.mark.parametrize("package", ["gpustack_delivery", "emulator", "spec_tests", "conformance"])
def test_every_annotation_can_be_evaluated(package):
    """A method named `list` hides the builtin from all annotations of its class."""
    broken = []
    for found in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
        if found.name.rpartition(".")[2].startswith(("test_", "__main__")):
            continue
        for each in annotated(importlib.import_module(found.name), found.name):
            try:
                get_annotations(each)
            except (AttributeError, NameError, TypeError) as error:
                broken.append(f"{found.name}: {each!r}: {error}")
    assert broken == []
