"""The state of a world, for the report of a failed test."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import yaml

from spec_tests import contract
from spec_tests.observe import listing
from spec_tests.strict_dict import plain

_LOG_LINES: Final = 60


def of(world: Any) -> list[tuple[str, str]]:
    """Return heading and text of everything that can be seen from outside."""
    found = [("requests to the hub", world.hub.requests.dump())]
    for name, node in world.nodes.items():
        mounts = [
            f"{'read-only' if mount.read_only else 'writable'}  {mount.target}  of {mount.root}"
            for mount in node.mounts.table()
        ]
        files = [f"{facts:>22}  {path}" for path, facts in listing(node.cache_root).items()]
        found.append((f"{name}: mounts", "\n".join(mounts)))
        found.append((f"{name}: cache", "\n".join(files)))
        found.append((f"{name}: NodeModelStore", _yaml(node.store())))
    artifacts = [_yaml(each) for each in world.api.list(contract.API, "ModelArtifact")]
    found.append(("artifacts", "---\n".join(artifacts)))
    found.append(("the end of the log", "\n".join(world.log.lines[-_LOG_LINES:])))
    return [(title, text) for title, text in found if text.strip()]


def _yaml(found: Mapping[str, Any]) -> str:
    """Return an object as YAML, without managedFields."""
    if not found:
        return ""
    metadata = {k: v for k, v in found["metadata"].items() if k != "managedFields"}
    return yaml.safe_dump(plain({**found, "metadata": metadata}), sort_keys=False, width=1000)
