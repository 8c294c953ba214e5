"""An in-process Kubernetes cluster and two model hubs that real clients can talk to.

`Cluster` is the entry point, `python -m emulator up` its command line. `Cluster` is imported
lazily, so that a program that only needs the clock starts quickly.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from emulator.cluster import Cluster

__all__ = ["Cluster"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return importlib.import_module("emulator.cluster").Cluster
