"""The aggregation layer: APIServices, their availability, and proxying to their servers."""

from emulator.aggregation.aggregation import Aggregation

__all__ = ["Aggregation"]
