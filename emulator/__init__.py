lazy from emulator.cluster import Cluster

__all__ = ["Cluster"]
