"""What a real cluster is made of, for its report."""

import re
import shutil
import subprocess
from typing import Any, Final

from emulator.contracts import Json

_ACCELERATOR: Final = re.compile(r"gpu\b|accelerat|nvidia\.com/|amd\.com/|\.io/pci-")


def description(client: Any) -> Json:
    """Return the platform and its version, and each node with its GPU labels and resources."""
    nodes = machines(client)
    platform = f"Kubernetes {client.read('/version')['gitVersion']}"
    providers = {node["spec"].get("providerID", "").partition("://")[0] for node in nodes}
    for provider in sorted(providers - {""}):
        name = _kind() if provider == "kind" else provider
        platform += f" on {name}"
    return {"platform": platform, "nodes": [_node(node) for node in nodes]}


def machines(client: Any) -> list[Json]:
    """Return the Nodes that have a machine behind them, unlike those that tests make."""
    nodes = client.list("v1", "Node")
    return [node for node in nodes if node["status"].get("nodeInfo", {}).get("bootID")]


def _kind() -> str:
    """Return "kind" and the version of the local `kind` binary, which no cluster records."""
    kind = shutil.which("kind")
    if not kind:
        return "kind"
    done = subprocess.run([kind, "version"], capture_output=True, text=True, check=False)  # noqa: S603 - the user's own
    return " ".join(done.stdout.split()[:2])


def _node(node: Json) -> Json:
    facts = {**node["metadata"].get("labels", {}), **node["status"].get("capacity", {})}
    return {
        "name": node["metadata"]["name"],
        "runtime": node["status"]["nodeInfo"]["containerRuntimeVersion"],
        "accelerators": [
            f"{key}={facts[key]}" for key in sorted(facts) if _ACCELERATOR.search(key)
        ],
    }
