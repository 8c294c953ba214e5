"""Changes a node's spec on a real cluster, through the Settings that the worker reads."""

from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any, Final

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.targets import Unsupported
from spec_tests.waiting import eventually, pause

_TIMEOUT_SECONDS: Final = 90
_POLL_SECONDS: Final = 0.2
_SETTINGS: Final[Mapping[str, str]] = {
    "watermarks.highPercent": "model-store-high-watermark",
    "watermarks.lowPercent": "model-store-low-watermark",
    "download.concurrency": "model-store-download-concurrency",
    "download.bytesPerSecond": "model-store-download-bandwidth",
    "peerSyncEnabled": "model-store-peer-sync",
    "hub.huggingFaceEndpoint": "model-artifact-huggingface-endpoint",
    "hub.modelScopeEndpoint": "model-artifact-modelscope-endpoint",
    "hub.httpsProxy": "model-artifact-https-proxy",
    "hub.noProxy": "model-artifact-no-proxy",
    "hub.caBundleConfigMap": "model-artifact-ca-bundle",
}
"""The Setting behind each field of a node's configuration."""


def reconfigure(world: Any, node: str, change: Callable[[Json], None]) -> None:
    """Apply `change` to a NodeModelStore's spec through the Settings, and wait until it shows.

    Raises:
        Unsupported: no Setting does so.
    """
    if node in world.nodes:
        node = world.nodes[node].name
    before = world.api.get(contract.API, "NodeModelStore", node)["spec"]
    wanted = deepcopy(before)
    change(wanted)
    old = _fields(before)
    new = _fields(wanted)
    stored = _stored(world)
    # Removing a field that only had its default changes nothing.
    changed = {
        field
        for field in {*old, *new}
        if old.get(field) != new.get(field) and (field in new or _SETTINGS.get(field) in stored)
    }
    unknown = sorted(changed - _SETTINGS.keys())
    if unknown:
        raise Unsupported(f"the test has to change {unknown[0]}, for which there is no Setting")
    if any(str(new.get(field)).endswith("://") for field in changed):
        raise Unsupported("the test needs a URL without a host, which the installed worker refuses")
    for field in changed:
        world.set_setting(_SETTINGS[field], _as_setting(new.get(field)))

    def arrived() -> bool:
        pause(_POLL_SECONDS)
        now = _fields(world.api.get(contract.API, "NodeModelStore", node)["spec"])
        are_set = all(now.get(field) == new[field] for field in changed if field in new)
        are_reset = all(now.get(field) != old[field] for field in changed if field not in new)
        return are_set and are_reset

    eventually(arrived, f"{node} has its configuration", timeout_seconds=_TIMEOUT_SECONDS)


def _as_setting(value: object) -> str | None:
    """Return a field's value as the text of a Setting, or None to remove the Setting."""
    if value is None:
        return None
    if isinstance(value, bool):
        return str(value).lower()
    return str(value)


def _stored(world: Any) -> Json:
    """Return the explicitly stored Settings."""
    where = {"namespace": contract.OPERATOR_NAMESPACE}
    found: Json = world.api.get("v1", "Secret", contract.SETTINGS_SECRET, **where).get("data") or {}
    return found


def _fields(spec: Json) -> Json:
    """Flatten a NodeModelStore's spec to dotted keys, such as `watermarks.highPercent`."""
    found = {}
    for name, value in spec.items():
        if isinstance(value, dict):
            found.update({f"{name}.{key}": inner for key, inner in value.items()})
        else:
            found[name] = value
    return found
