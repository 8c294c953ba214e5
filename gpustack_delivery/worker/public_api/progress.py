"""`GET …/modelartifacts/NAME/progress`: an artifact's delivery progress, computed on demand.

Counts come from a NodeModelStore informer in every replica. For current byte counts, the plugins of
downloading nodes are queried too: at most 64, 16 at once, with a timeout of 2 seconds. That bounds
the response time at 13 seconds.
"""

import logging
from collections.abc import Mapping
from typing import Final

import msgspec

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.node_store import ModelEntry, ModelState, NodeModelStore
from gpustack_delivery.api_types.plugin_pods import COMPONENT_SELECTOR, PluginPod, download_id
from gpustack_delivery.api_types.resources import (
    GROUP,
    MODEL_ARTIFACTS,
    NODE_MODEL_STORES,
    PODS,
    Json,
)
from gpustack_delivery.decisions.artifacts.progress import measure, no_progress_reason
from gpustack_delivery.decisions.health import NodeEvidence, judge_node
from gpustack_delivery.errors import HostError, KubeError
from gpustack_delivery.host.threads import in_parallel
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.ports import (
    ApiForwarder,
    Clock,
    ForwardedRequest,
    Kube,
    ListSelection,
    PluginDownloads,
)
from gpustack_delivery.worker.public_api.statuses import StatusError, not_found

# How many plugins are queried for one response, how many at once, and each one's timeout
# (VW-PRG-02).
LIVE_NODES: Final = 64
LIVE_CONCURRENCY: Final = 16
LIVE_SECONDS: Final = 2.0
# The timeout for reading the artifact. With 2 seconds for the SubjectAccessReview and four batches
# of plugin queries of 2 seconds each, a response takes at most 13 seconds (VW-PRG-02).
_ARTIFACT_SECONDS: Final = 3.0

_log = logging.getLogger(__name__)


class ProgressApi:
    """Computes the `progress` subresource, from `start` to `stop`.

    Args:
        kube: for the informers.
        forwarder: reads artifacts, with a timeout.
        clock: for the informers and the timestamp.
        plugins: the client for the plugins' download endpoint.
        namespace: where the plugins run.
    """

    def __init__(
        self,
        kube: Kube,
        forwarder: ApiForwarder,
        clock: Clock,
        plugins: PluginDownloads,
        namespace: str,
    ) -> None:
        self._forwarder = forwarder
        self._clock = clock
        self._plugins = plugins
        self._stores = Informer(
            kube, clock, ListSelection(NODE_MODEL_STORES), NodeModelStore.from_wire
        )
        pods = ListSelection(PODS, namespace, label_selector=COMPONENT_SELECTOR)
        self._pods = Informer(kube, clock, pods, PluginPod.from_wire)

    def start(self) -> None:
        """Start the informers."""
        self._stores.start()
        self._pods.start()

    def stop(self) -> None:
        """Stop the informers."""
        self._stores.stop()
        self._pods.stop()

    @property
    def synced(self) -> bool:
        """Return whether both informers have synced."""
        return self._stores.synced and self._pods.synced

    def is_available(self, node: str) -> bool:
        """Return False if a node is known to be out of service."""
        # The leader's outage annotations suffice, so a replica need not watch Nodes and CSINodes.
        return judge_node(NodeEvidence(self._stores.get(node)), self._clock.now()).available

    def progress(self, namespace: str, name: str) -> Json:
        """Compute an artifact's progress for one request, without storing anything.

        Rule: VW-PRG-01.

        Raises:
            StatusError: there is no such artifact, or nothing is known of the nodes yet.
            KubeError: the API server is unreachable.
        """
        artifact = self._artifact(namespace, name)
        digest = artifact.status.digest
        if digest is None or no_progress_reason(artifact):
            return measure(artifact, {}, {}).to_wire(namespace, name, self._clock.now())
        if not self.synced:
            message = "the worker is still reading the nodes' reports; try again in a moment"
            raise StatusError(503, "ServiceUnavailable", message, headers=[("Retry-After", "1")])
        entries = self._entries(digest)
        live = self._live(digest, entries)
        return measure(artifact, entries, live).to_wire(namespace, name, self._clock.now())

    def _artifact(self, namespace: str, name: str) -> ModelArtifact:
        """Read the artifact from the API server, since it may have just been created."""
        forwarded = ForwardedRequest(
            "GET", MODEL_ARTIFACTS.path(namespace, name), {"Accept": "application/json"}
        )
        reply = self._forwarder.forward(forwarded, timeout_seconds=_ARTIFACT_SECONDS)
        raw = reply.read()
        if reply.status == 404:
            raise not_found(GROUP, MODEL_ARTIFACTS.plural, name)
        if reply.status >= 300:
            raise KubeError(f"the Kubernetes API answered {reply.status}", code=reply.status)
        return ModelArtifact.from_wire(msgspec.json.decode(raw))

    def _entries(self, digest: str) -> dict[str, ModelEntry]:
        """Return what each node reports about a digest, except nodes that are out of service."""
        return {
            node: entry
            for (_, node), store in self._stores.items().items()
            for entry in store.status.models.possibly_stale
            if entry.digest == digest and self.is_available(node)
        }

    def _live(self, digest: str, entries: Mapping[str, ModelEntry]) -> dict[str, int]:
        """Ask the plugins of up to `LIVE_NODES` downloading nodes how many bytes they have.

        The result is by node, and leaves out the plugins that do not answer in time.

        Rules: VW-PRG-02, NS-MET-09.
        """
        pods = self._pods.items().values()
        plugins = {plugin.node: plugin for plugin in pods if plugin.ready and plugin.address}
        downloading = sorted(
            node
            for node, entry in entries.items()
            if entry.state is ModelState.DOWNLOADING and node in plugins
        )[:LIVE_NODES]
        read = in_parallel(
            lambda node: self._received(plugins[node], digest),
            downloading,
            threads=LIVE_CONCURRENCY,
        )
        readings = zip(downloading, read, strict=True)
        return {node: received for node, received in readings if received is not None}

    def _received(self, plugin: PluginPod, digest: str) -> int | None:
        """Return the bytes that one node has of a digest, None if unknown.

        Rules: VW-PRG-02, NS-MET-09.
        """
        store = self._stores.get(plugin.node)
        if store is None:
            return None
        wanted = download_id(store.metadata.uid, digest)
        try:
            raw = self._plugins.read(
                plugin.address, plugin.secure_port, timeout_seconds=LIVE_SECONDS
            )
            downloads = msgspec.json.decode(raw, type=_Downloads).downloads
        except (HostError, msgspec.DecodeError, msgspec.ValidationError) as error:
            _log.info("no live reading of a download: %s", error)
            return None
        for download in downloads:
            if download.id == wanted:
                return download.downloadedBytes
        return None


class _Download(msgspec.Struct):
    """One running download, in its wire format."""

    id: str
    downloadedBytes: int = 0  # noqa: N815 - the wire's name


class _Downloads(msgspec.Struct):
    """The response of /model/downloads."""

    downloads: list[_Download]
