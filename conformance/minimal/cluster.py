"""The plugin's API client and its status reports."""

import base64
import os
import tempfile
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import requests
import yaml

from conformance.minimal.delivery import Cache, Json

GROUP = "/apis/worker.gpustack.ai/v1alpha1"


class ApiUnavailable(Exception):
    """An API request failed."""


class Api:
    """A client of the API server."""

    def __init__(self, kubeconfig: str) -> None:
        config = yaml.safe_load(Path(kubeconfig).read_text("utf-8"))
        cluster = config["clusters"][0]["cluster"]
        with tempfile.NamedTemporaryFile(delete=False) as authority:
            authority.write(base64.b64decode(cluster["certificate-authority-data"]))
        self._server, self._authority = cluster["server"], authority.name
        self._token = config["users"][0]["user"]["token"]

    def request(self, method: str, path: str, body: Json | None = None) -> Json | None:
        """Return the response's object, or None for a 404."""
        try:
            answer = requests.request(
                method,
                f"{self._server}{GROUP}/{path}",
                json=body,
                headers={"Authorization": f"Bearer {self._token}"},
                verify=self._authority,
                timeout=10,
            )
        except requests.RequestException as error:
            raise ApiUnavailable(f"no answer from the API: {type(error).__name__}") from error
        if answer.status_code == 404:
            return None
        if not answer.ok:
            raise ApiUnavailable(f"the API server answered {answer.status_code} for {path}")
        return dict(answer.json())

    def readable(self) -> bool:
        try:
            return self.request("GET", "modelartifacts?limit=1") is not None
        except ApiUnavailable:
            return False


def report_forever(api: Api, node: str, cache: Cache, mounted: Callable[[], set[str]]) -> None:
    """Keep the node's NodeModelStore status current, checking on each change and once a second."""
    while True:
        try:
            store = api.request("GET", f"nodemodelstores/{node}")
            if store is not None:
                status = current_status(store, cache, mounted())
                if status != store.get("status"):
                    api.request("PUT", f"nodemodelstores/{node}/status", store | {"status": status})
        except (ApiUnavailable, FileNotFoundError) as error:  # a download may end during the scan
            print(error)  # noqa: T201 - the log
        cache.clock.wait_for_change(1)


def current_status(store: Json, cache: Cache, mounted: set[str]) -> Json:
    """Compute the node's status."""
    disk = os.statvfs(cache.root)
    sizes = {path: path.stat().st_size for path in cache.root.rglob("*") if path.is_file()}
    models: dict[str, Json] = {}
    for digest, attempt in list(cache.attempts.items()):
        models[digest] = {"digest": digest, "state": attempt.state, "sizeBytes": attempt.size}
        if attempt.state == "Failed":
            retry = datetime.fromtimestamp(int(attempt.retry_at), UTC).strftime(
                "%Y-%m-%dT%H:%M:%SZ"
            )
            why = {"reason": attempt.reason, "message": attempt.message, "retryTime": retry}
            models[digest].update(why)
    for folder in (cache.root / "trees").glob("*"):
        digest = f"sha256:{folder.name}"
        size = sum(size for path, size in sizes.items() if folder / "tree" in path.parents)
        models[digest] = {"digest": digest, "state": "Ready", "sizeBytes": size}
        models[digest]["referenced"] = digest in mounted
    used = 100 * (disk.f_blocks - disk.f_bavail) // disk.f_blocks
    ready = {"type": "Ready", "status": "True", "reason": "Serving", "message": ""}
    return {
        "observedGeneration": store["metadata"]["generation"],
        "capacity": {
            "totalBytes": disk.f_blocks * disk.f_frsize,
            "storedBytes": sum(sizes.values()),
            "usedPercent": used // 5 * 5,
        },
        "models": [models[digest] for digest in sorted(models)],
        "conditions": [{**ready, "lastTransitionTime": store["metadata"]["creationTimestamp"]}],
    }
