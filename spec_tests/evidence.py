"""The state of a world, for the report of a failed test."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Final

import yaml

from emulator.errors import ApiError
from spec_tests import contract
from spec_tests.observe import listing
from spec_tests.strict_dict import plain

_LOG_LINES: Final = 60
_KINDS: Final = (
    (contract.API, "ModelArtifact"),
    (contract.API, "NodeModelStore"),
    (contract.API, "ModelPrefetch"),
    (contract.API, "ModelStoreBinding"),
    (contract.API, "ModelStore"),
    ("v1", "Pod"),
)


def of(world: Any, namespaces: Collection[str] | None = None) -> list[tuple[str, str]]:
    """Return a failure report's (heading, text) pairs for hub requests, API objects and logs.

    With `namespaces`, the objects of other namespaces are left out: they are other people's.
    """
    found = [("requests to the hub", world.hub.requests.dump())]
    for version, kind in _KINDS:
        with suppress(ApiError, KeyError):  # the implementation does not define the kind
            objects = [
                _yaml(each)
                for each in world.api.list(version, kind)
                if namespaces is None or each["metadata"].get("namespace") in {None, *namespaces}
            ]
            found.append((f"every {kind}", "---\n".join(objects)))
    found.append(("the end of the log", "\n".join(world.log.lines[-_LOG_LINES:])))
    return [(title, text) for title, text in found if text.strip()]


def of_disks(world: Any) -> list[tuple[str, str]]:
    """Return a failure report's (heading, text) pairs for each node's mounts and cache."""
    found = []
    for name, node in world.nodes.items():
        mounts = []
        for mount in node.mounts.table():
            mode = "read-only" if mount.read_only else "writable"
            mounts.append(f"{mode}  {mount.target}  of {mount.root}")
        files = [f"{facts:>22}  {path}" for path, facts in listing(node.cache_root).items()]
        found += [(f"{name}: mounts", "\n".join(mounts)), (f"{name}: cache", "\n".join(files))]
    return [(title, text) for title, text in found if text]


def _yaml(found: Mapping[str, Any]) -> str:
    """Return an object as YAML, without managedFields."""
    metadata = {k: v for k, v in found["metadata"].items() if k != "managedFields"}
    return yaml.safe_dump(plain({**found, "metadata": metadata}), sort_keys=False, width=1000)
