"""Reads the logs of the installed programs, which the suite searches for leaked secrets."""

from datetime import UTC, datetime

from emulator.clock import SystemClock
from spec_tests import contract
from spec_tests.targets.cluster.kubernetes_api import KubernetesClient


class ClusterLog:
    """The logs of the implementation's Pods since the world was built."""

    def __init__(self, client: KubernetesClient) -> None:
        self._client = client
        now = datetime.fromtimestamp(SystemClock().now(), UTC)
        self._since = now.strftime("%Y-%m-%dT%H:%M:%SZ")
        self._kept: dict[str, list[str]] = {}

    @property
    def lines(self) -> list[str]:
        """Return all lines."""
        return self.text.splitlines()

    @property
    def text(self) -> str:
        """Return the logs as one string."""
        self.keep()
        return "\n".join(text for texts in self._kept.values() for text in texts)

    def keep(self) -> None:
        """Save the logs before a Pod is deleted, because kubelet deletes its log with it."""
        for path, text in self._read().items():
            # A log is also answered with other text: after a rotation, a restart or a deletion.
            lost = [old for old in self._kept.get(path, ()) if not text.startswith(old)]
            self._kept[path] = [*lost, text]

    def _read(self) -> dict[str, str]:
        """Return the log of each existing container, by its path at the API server."""
        space = contract.OPERATOR_NAMESPACE
        logs = {}
        for pod in self._client.list("v1", "Pod", namespace=space):
            # A Pod on a node without a machine has no container statuses, and no kubelet to ask.
            for container in pod["status"].get("containerStatuses", ()):
                name = f"{pod['metadata']['name']}/log?container={container['name']}"
                path = f"/api/v1/namespaces/{space}/pods/{name}&sinceTime={self._since}"
                logs[path] = self._client.text(path)
                if container.get("restartCount"):  # What it logged before it crashed counts too.
                    previous = f"{path}&previous=true"
                    logs[previous] = self._client.text(previous)
        return logs
