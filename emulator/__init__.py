"""An in-process Kubernetes cluster and two model hubs that real clients can talk to.

`Cluster` is the entry point, `python -m emulator up` its command line. `Cluster` is imported
lazily, so that a program that only needs the clock starts quickly.
"""

import sys

# This comes before any module whose syntax an older Python would report with a traceback.
if sys.version_info < (3, 15):  # noqa: UP036 - a checkout can be run by any Python
    sys.exit(f"gpustack-delivery needs Python 3.15, but this is {sys.version.split()[0]}.")

__lazy_modules__ = ["emulator.cluster"]

from emulator.cluster import Cluster

__all__ = ["Cluster"]
