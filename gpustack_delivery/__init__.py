"""Model weights delivered once per node: the node plugin and the worker."""

import sys

# This comes before any module whose syntax an older Python would report with a traceback.
if sys.version_info < (3, 15):  # noqa: UP036 - a checkout can be run by any Python
    sys.exit(f"gpustack-delivery needs Python 3.15, but this is {sys.version.split()[0]}.")
