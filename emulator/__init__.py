"""An in-process Kubernetes cluster and two model hubs that real clients can talk to.

`Cluster` is the entry point, `python -m emulator up` its command line. `Cluster` is imported
lazily, so that a program that only needs the clock starts quickly.
"""

lazy from emulator.cluster import Cluster

__all__ = ["Cluster"]
