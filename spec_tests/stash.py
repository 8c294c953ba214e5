"""What the suite's pytest plugin, its fixtures and its report leave for each other."""

from __future__ import annotations

from typing import Final

import pytest

from spec_tests.registry import RuleCatalogue
from spec_tests.report.about import About
from spec_tests.targets.manifest import ProgramManifest
from spec_tests.targets.rights import Rights

REGISTRY: Final = pytest.StashKey[RuleCatalogue]()
ABOUT: Final = pytest.StashKey[About]()
"""Who is under test; the `target` fixture fills it in."""
MANIFEST: Final = pytest.StashKey[ProgramManifest]()
"""What the `processes` target starts."""
RIGHTS: Final = pytest.StashKey[Rights]()
"""What the accounts under test were granted and used, as far as it was seen."""
WORKER_RIGHTS: Final = "rights"
"""Under which name a worker of pytest-xdist tells the reporting process the rights it saw."""
