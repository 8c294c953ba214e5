"""Mutants of artifact admission."""

from typing import Any

from gpustack_delivery.api_types.resources import SECRETS
from gpustack_delivery.decisions import admission
from gpustack_delivery.decisions.addresses import is_repository
from gpustack_delivery.decisions.admission import Denial, validate_artifact
from gpustack_delivery.errors import NotFoundError
from gpustack_delivery.worker.admission import webhooks
from gpustack_delivery.worker.admission.webhooks import Webhooks
from tests.mutants.seams import Patch, breaks, replacing, wrapping


@breaks("AR-RES-01")
@replacing(webhooks, "validate_artifact")
def accepts_several_sources(spec: Any, **facts: Any) -> Any:
    source = spec.get("source") or {}
    first = [name for name in admission._SOURCES if name in source][:1]
    return validate_artifact({**spec, "source": {name: source[name] for name in first}}, **facts)


@breaks("AR-RES-02")
def accepts_spec_updates(patch: Patch) -> None:
    patch.setattr(webhooks, "validate_artifact_update", lambda *_: ())


@breaks("AR-RES-03")
@wrapping(Webhooks, "_mutate")
def defaults_only_on_create(original: Any, self: Any, route: str, review: Any, lookups: Any) -> Any:
    if review.operation != "CREATE":
        return {"allowed": True}
    return original(self, route, review, lookups)


@breaks("AR-RES-04")
def accepts_a_repository_with_a_trailing_newline(patch: Patch) -> None:
    patch.setattr(admission, "is_repository", lambda name: is_repository(name.removesuffix("\n")))


@breaks("AR-RES-04")
def requires_the_secret_at_admission(patch: Patch) -> None:
    original = Webhooks._validate_artifact

    def patched(self: Any, review: Any, lookups: Any) -> Any:
        source = review.new["spec"]["source"].get("huggingFace", {})
        try:
            named = source.get("secretRef", {}).get("name")
            if named:
                lookups.submit(lambda kube: kube.get(SECRETS, named, review.namespace))()
        except NotFoundError:
            return (Denial("spec.source.huggingFace.secretRef.name", "there is no such Secret"),)
        return original(self, review, lookups)

    patch.setattr(Webhooks, "_validate_artifact", patched)


@breaks("AR-RES-06")
def accepts_an_expected_digest_for_a_claim(patch: Patch) -> None:
    original = admission._validate_selection

    def patched(spec: Any) -> Any:
        return [denial for denial in original(spec) if denial.field != "spec.expectedDigest"]

    patch.setattr(admission, "_validate_selection", patched)
