"""Mutants of node-to-node sync."""

import json
import os
from contextlib import nullcontext
from dataclasses import replace
from functools import cache
from typing import Any

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.api_types.resources import TOKEN_REVIEWS
from gpustack_delivery.decisions import admission
from gpustack_delivery.download.transfer import Transfer
from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.net.http import Http
from gpustack_delivery.node import attempt_steps
from gpustack_delivery.node.attempt_state import Attempt
from gpustack_delivery.peers import client, server, sync, tokens
from gpustack_delivery.peers.neighbours import Neighbours
from gpustack_delivery.peers.server import ServingSlots
from gpustack_delivery.peers.steering import Steering
from gpustack_delivery.peers.tokens import TokenAuthenticator
from gpustack_delivery.worker.admission import webhooks
from tests.mutants.seams import Patch, breaks, replacing, wrapping


@breaks("NS-DL-05")
@wrapping(attempt_steps.AttemptSteps, "run")
def asks_the_hub_about_anchors(original: Any, self: Any) -> None:
    """Deliberate bug: download from the branch `main` if an artifact has a digest but no commit."""
    resolved = self.permit.resolved
    if not resolved.revision:
        permit = replace(self.permit, resolved=replace(resolved, revision="main"))
        self = replace(self, permit=permit)
    original(self)


@breaks("PS-SRV-01")
def ignores_max_serving_streams(patch: Patch) -> None:
    patch.setattr(sync, "ServingSlots", lambda clock, _: ServingSlots(clock, 1000))


@breaks("PS-SRV-02")
def caches_expired_tokens(patch: Patch) -> None:
    patch.setattr(tokens, "_expiry", lambda _: float("inf"))


@breaks("PS-SRV-02")
def caches_refused_tokens(patch: Patch) -> None:
    review = tokens.TokenAuthenticator._review
    refused: set[str] = set()

    def reviewed(self: Any, text: str) -> bool:
        if text not in refused and not review(self, text):
            refused.add(text)
        return text not in refused

    patch.setattr(tokens.TokenAuthenticator, "_review", reviewed)


@breaks("PS-SRV-02")
def accepts_the_api_servers_audience(patch: Patch) -> None:
    audiences = [tokens.AUDIENCE, "https://kubernetes.default.svc"]

    def reviewed(self: Any, text: str) -> bool:
        resource = TOKEN_REVIEWS
        spec = {"token": text, "audiences": audiences}
        body = {"apiVersion": resource.api_version, "kind": resource.kind, "metadata": {}}
        status = self._kube.create(resource, body | {"spec": spec}).get("status") or {}
        return bool((status.get("user") or {}).get("username") == self._username)

    patch.setattr(TokenAuthenticator, "_review", reviewed)


@breaks("PS-SRV-03")
def follows_links_out_of_a_tree(patch: Patch) -> None:
    """Deliberate bug: follow symlinks when opening a file to serve to a peer."""
    patch.setattr(
        server, "_open_published", lambda tree, part: os.open(tree / part.path, os.O_RDONLY)
    )


@breaks("PS-CLI-01")
def ignores_downloading_peers(patch: Patch) -> None:
    """Deliberate bug: neither read from nor wait for peers that are still downloading."""
    patch.setattr(Neighbours, "see", lambda *_: None)


@breaks("PS-CLI-01")
@replacing(client.PeerClient, "listing")
def accepts_a_peer_listing_of_another_digest(self: Any, url: str, digest: str) -> Manifest:
    body = self._get(client.route(url, "trees", digest), self.progress_seconds)
    entries = json.loads(body).get("entries")
    if entries is None:
        raise AttemptError(FailureReason.INTEGRITY_MISMATCH)
    listed = (ManifestEntry(e["path"], e["size"], e["digest"]) for e in entries)
    return Manifest.of(listed)


@breaks("PS-CLI-02")
@wrapping(Transfer, "_source_failed")
def starts_over_at_every_source(
    original: Any, self: Any, stats: Any, entry: Any, *rest: Any
) -> None:
    """Deliberate bug: throw a file's bytes away when a peer that sent them fails."""
    original(self, stats, entry, *rest)
    if stats.source.kind is ByteSource.PEER:
        self._end(AttemptError(FailureReason.SOURCE_UNAVAILABLE))
        self._origin_error = self._error
        self._other_size = entry


@breaks("PS-CLI-03")
@wrapping(Attempt, "progress")
def reports_source_peer_after_one_byte(original: Any, self: Any) -> Any:
    found = original(self)
    helped = self._received[ByteSource.PEER] > 0
    if helped:
        return replace(found, source=ByteSource.PEER)
    return found


@breaks("PS-OFF-01")
@replacing(attempt_steps.AttemptSteps, "_join")
def ignores_the_setting(self: Any) -> Any:
    """Deliberate bug: download from peers although the Setting for peer sync is off."""
    peers = self.peers
    if peers is None:
        return nullcontext()
    return peers.join(self.attempt.digest, self.attempt.cancellation)


@breaks("NS-REQ-01")
def requires_the_node_name_in_tokens(patch: Patch) -> None:
    original = admission.store_status_denials

    def patched(requester: Any, store_name: str, plugin: str) -> Any:
        found = original(requester, store_name, plugin)
        if isinstance(found, admission.BoundPod):
            return admission._deny_status(admission.OWN_NODE)
        return found

    patch.setattr(webhooks, "store_status_denials", patched)


@breaks("NS-REQ-05")
def never_asks_a_peer(patch: Patch) -> None:
    """Deliberate bug: download from the hub although a peer has the tree."""
    patch.setattr(Steering, "steer", lambda *_: None)


@breaks("NS-DL-11")
def fetches_files_past_the_proxy(patch: Patch) -> None:
    """Deliberate bug: connect directly although a proxy is set."""
    manager = Http._manager
    patch.setattr(Http, "_manager", lambda self, _proxy: manager(self, None))


@breaks("PS-SRV-02")
def reads_its_peer_token_once(patch: Patch) -> None:
    patch.setattr(client.PeerClient, "credential", cache(client.PeerClient.credential))


@breaks("PS-SRV-01")
@wrapping(server, "_resolve_range")
def decodes_a_plus_as_a_space(original: Any, request: Any, manifest: Any, encoded: str) -> Any:
    return original(request, manifest, encoded.replace("+", " "))
