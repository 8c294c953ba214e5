"""Mutants of public APIs."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.decisions.artifacts.progress import measure
from gpustack_delivery.worker.public_api import models, progress, request_info, settings_store
from gpustack_delivery.worker.public_api.access import RequestedAccess
from gpustack_delivery.worker.public_api.progress import ProgressApi
from tests.mutants.seams import Patch, breaks, replacing, wrapping


@breaks("VW-AUT-01")
def authorizes_progress_as_the_artifact(patch: Patch) -> None:

    def action(self: request_info.RequestInfo) -> Any:
        resource = self.served.resource
        place = {"namespace": self.namespace, "name": self.name}
        return RequestedAccess(self.verb, resource.group, resource.plural, "", **place)

    patch.setattr(request_info.RequestInfo, "action", property(action))


@breaks("VW-PRG-01")
@wrapping(ProgressApi, "progress")
def caches_progress(original: Any, self: Any, *key: str) -> Any:
    answers = self.__dict__.setdefault("answers", {})
    if key in answers:
        return answers[key]
    return answers.setdefault(key, original(self, *key))


@breaks("VW-PRG-02")
def counts_unreachable_plugins_as_live(patch: Patch) -> None:
    received = ProgressApi._received
    patch.setattr(ProgressApi, "_received", lambda *given: received(*given) or 0)


@breaks("VW-PRG-02")
def waits_for_unreachable_plugins(patch: Patch) -> None:
    """Deliberate bug: let a progress request wait a minute for a plugin that does not answer."""
    patch.setattr(progress, "LIVE_SECONDS", 60.0)


@breaks("VW-PRG-02")
def asks_every_plugin(patch: Patch) -> None:
    patch.setattr(progress, "LIVE_NODES", 65)


@breaks("VW-PRG-02")
def asks_plugins_in_turn(patch: Patch) -> None:
    patch.setattr(progress, "LIVE_CONCURRENCY", 1)


@breaks("VW-PRG-03")
@replacing(progress, "measure")
def names_nodes_in_progress_failures(artifact: Any, entries: Any, live: Any) -> Any:
    failures = {f"{entry.reason} on {node}": 1 for node, entry in entries.items() if entry.reason}
    return replace(measure(artifact, entries, live), failures=failures)


@breaks("VW-PRG-03")
def omits_the_reason_for_empty_progress(patch: Patch) -> None:
    patch.setattr(progress, "measure", lambda *given: replace(measure(*given), reason=""))


@breaks("NS-OWN-09")
def lets_node_stores_be_written(patch: Patch) -> None:
    """Deliberate bug: let the public API accept writes to kinds such as NodeModelStore."""
    plain = request_info.PublicResource

    def opened(
        group: tuple[request_info.PublicResource, ...],
    ) -> tuple[request_info.PublicResource, ...]:
        verbs = group[0].verbs
        return tuple(plain(one.resource, verbs, one.short_name) for one in group)

    served = {group: opened(kinds) for group, kinds in request_info.SERVED.items()}
    patch.setattr(request_info, "SERVED", served)


@breaks("VW-RES-01")
def shows_the_stored_version(patch: Patch) -> None:
    patch.setattr(models, "published", lambda body: body)


@breaks("VW-RES-02")
def prints_the_crds_columns(patch: Patch) -> None:
    patch.setattr(models, "layouts", lambda _is_available: {})


@breaks("NS-MET-09")
def ignores_live_progress(patch: Patch) -> None:
    """Deliberate bug: compute progress from stored statuses, without asking the plugins."""
    patch.setattr(ProgressApi, "_live", lambda *_: {})


@breaks("OP-SET-01")
def accepts_every_setting(patch: Patch) -> None:
    patch.setattr(settings_store, "edit_problem", lambda *_: None)


@breaks("OP-SET-01")
def needs_no_driver(patch: Patch) -> None:
    """Deliberate bug: accept the delivery mode `Node` although the CSIDriver is missing."""
    patch.setattr(settings_store.SettingsStore, "_lacks_driver", lambda *_: False)


@breaks("VW-PRG-02")
@replacing(progress, "measure")
def lets_a_live_reading_lower_the_bytes(artifact: Any, entries: Any, live: Any) -> Any:
    read = {node: replace(entries[node], downloaded_bytes=0) for node in live}
    return measure(artifact, {**entries, **read}, live)
