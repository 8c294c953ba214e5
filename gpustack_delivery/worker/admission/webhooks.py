"""The validating and mutating admission webhooks.

One handler serves every path below `/validate` and `/mutate`, and dispatches on the review's
resource and operation. A review without a validation rule is denied, so that a misconfigured
webhook does not look like a working check.

`/mutate` changes Pods only with `--complete-volumes`. The other two Pod mutations have their own
paths, `/claims` and `/placement`. A new mutation needs one too: below `/mutate`, a worker that
does not know it, as during an upgrade, would admit the Pod unchanged.

Anybody who reaches the port can send a review. So no answer holds a digest, and those that say
where a model is or which Pods use it need a path that only the API server knows.

Lookups end before the webhook's timeout, so that the client sees our error message.
"""

import base64
import json
import logging
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import PODS, Json
from gpustack_delivery.decisions.admission import (
    BoundPod,
    Denial,
    PodFacts,
    bound_pod_denials,
    default_revision,
    mounts_images,
    store_status_denials,
    validate_artifact,
    validate_artifact_status,
    validate_artifact_update,
)
from gpustack_delivery.decisions.pods.completing import (
    IncompleteVolume,
    complete,
    incomplete_volumes,
    name_denial,
)
from gpustack_delivery.errors import KubeError
from gpustack_delivery.httpd import Request, Response
from gpustack_delivery.kube.objects import get_artifact, get_or_none
from gpustack_delivery.ports import Kube
from gpustack_delivery.worker.admission.callers import SecretPaths
from gpustack_delivery.worker.admission.deletions import deletion_warnings
from gpustack_delivery.worker.admission.lookups import LookupGroup, Lookups, PendingResult
from gpustack_delivery.worker.admission.pods import WarmNodes, label_suspect, replace_claims
from gpustack_delivery.worker.admission.prefetches import PrefetchAdmission
from gpustack_delivery.worker.admission.reviews import (
    REVIEW_VERSION,
    DeniedError,
    Review,
    response_timeout_seconds,
)

# A lookup that times out is tried twice, which fits into the webhook's timeout of 10 s.
LOOKUP_TIMEOUT_SECONDS: Final = 4.0
ROUTES: Final = frozenset({"validate", "mutate", "claims", "placement"})

_log = logging.getLogger(__name__)


class ReviewObserver(Protocol):
    """Receives the metrics of admission reviews."""

    def reviewed(self, resource: str, result: str) -> None:
        """Record one review."""


type Rule = Callable[[Review, LookupGroup], tuple[Denial, ...]]
"""Validates a review and returns its denials."""


class Webhooks:
    """The HTTP handler of the validating and mutating admission webhooks; thread-safe.

    Args:
        worker_username: the only user who may write a ModelArtifact's status.
        plugin_username: the only user who may write a NodeModelStore's status.
        namespace: where the plugin's Pods run.
    """

    def __init__(
        self,
        lookups: Lookups,
        observer: ReviewObserver,
        prefetch_admission: PrefetchAdmission,
        warm_nodes: WarmNodes,
        secret_paths: SecretPaths,
        *,
        worker_username: str,
        plugin_username: str,
        namespace: str,
        completes_volumes: bool = False,
    ) -> None:
        self._lookups = lookups
        self._warm_nodes = warm_nodes
        self._secret_paths = secret_paths
        self._completes_volumes = completes_volumes
        self._plugin_username = plugin_username
        self._namespace = namespace
        self._observer = observer
        self._rules: dict[tuple[str, str], Rule] = {
            ("modelartifacts", "CREATE"): self._validate_artifact,
            ("modelartifacts", "UPDATE"): lambda review, _: validate_artifact_update(
                review.old_spec, review.new_spec
            ),
            ("modelartifacts/status", "UPDATE"): lambda review, _: validate_artifact_status(
                review.requester, worker_username
            ),
            ("nodemodelstores/status", "UPDATE"): self._store_status_denials,
            ("modelstorebindings", "CREATE"): prefetch_admission.validate_new_binding,
            ("modelstorebindings", "UPDATE"): prefetch_admission.validate_changed_binding,
            ("modelprefetches", "CREATE"): prefetch_admission.validate_prefetch,
            ("modelprefetches", "UPDATE"): prefetch_admission.validate_prefetch,
        }

    def handle(self, request: Request) -> Response:
        """Handle one request to a path that begins with one of `ROUTES`."""
        if request.method != "POST":
            return Response.text(405, "webhooks are called with POST", ("Allow", "POST"))
        try:
            review = Review.from_wire(json.loads(request.body))
        except (ValueError, TypeError, AttributeError, RecursionError) as error:
            if type(error) is ValueError:
                return Response.text(400, str(error))
            return Response.text(400, "invalid AdmissionReview")
        lookups = self._lookups.open(response_timeout_seconds(request.query))
        route = request.path.split("/")[1]
        is_confidential = route == "placement" or _deletes_artifact(review)
        if is_confidential and not self._secret_paths.admits(request.path, lookups):
            self._observer.reviewed(review.rbac_resource or "other", "failed")
            return Response.text(403, "this review needs the path in its webhook's configuration")
        if route == "validate":
            return _review_response(review, self._validate(review, lookups))
        return _review_response(review, self._mutate(route, review, lookups))

    def _mutate(self, route: str, review: Review, lookups: LookupGroup) -> Json:
        resource = review.rbac_resource or "other"
        patch: list[Json] = []
        warnings: list[str] = []
        try:
            if resource == "modelartifacts" and review.old.get("spec") != review.new.get("spec"):
                patch = default_revision(review.new.get("spec"))
            elif resource == "pods" and route == "claims":
                patch, warnings = label_suspect(review, replace_claims(review, lookups))
            elif resource == "pods" and route == "placement":
                patch, warnings = label_suspect(review, self._warm_nodes.prefer(review, lookups))
            elif resource == "pods" and self._completes_volumes:
                patch = self._complete_volumes(review, lookups)
        except DeniedError as denied:
            self._observer.reviewed(resource, "denied")
            return _denied(review, denied.denials)
        except KubeError as error:
            refusal = self._lookup_failed(resource, error)
            # A failed preference must never block a Pod. `failurePolicy: Ignore` does not cover an
            # explicit denial, so the Pod has to be allowed here.
            if route == "placement":
                return {"allowed": True}
            return refusal
        self._observer.reviewed(resource, "allowed")
        if not patch:
            return {"allowed": True}
        encoded = base64.b64encode(json.dumps(patch).encode()).decode()
        verdict: Json = {"allowed": True, "patchType": "JSONPatch", "patch": encoded}
        if warnings:
            verdict["warnings"] = warnings
        return verdict

    def _validate(self, review: Review, lookups: LookupGroup) -> Json:
        resource = review.rbac_resource or "other"
        if _deletes_artifact(review):
            self._observer.reviewed(resource, "allowed")
            artifact = Metadata.from_wire(review.old)  # a deletecollection has no review.name
            warnings = deletion_warnings(artifact, lookups)
            return {"allowed": True, "warnings": warnings}
        rule = self._rules.get((resource, review.operation))
        if rule is None:
            self._observer.reviewed(resource, "failed")
            message = (
                f"this worker has no rule for {review.operation} of {resource}: remove it from the "
                "webhook configuration, or run a worker version that has this rule"
            )
            return _refused(400, "BadRequest", message)
        try:
            denials = rule(review, lookups)
        except KubeError as error:
            return self._lookup_failed(resource, error)
        if denials:
            self._observer.reviewed(resource, "denied")
            return _denied(review, denials)
        self._observer.reviewed(resource, "allowed")
        return {"allowed": True}

    def _lookup_failed(self, resource: str, error: KubeError) -> Json:
        _log.warning("a review of %s failed: %s %s", resource, error, error.detail)
        self._observer.reviewed(resource, "failed")
        return _refused(500, "InternalError", f"the worker cannot validate this now: {error}")

    def _complete_volumes(self, review: Review, lookups: LookupGroup) -> list[Json]:
        """Return the patch that completes the Pod's model volumes that name only their artifact.

        Raises:
            DeniedError: for all volumes whose artifact cannot be mounted.
            KubeError: a lookup failed.
        """
        completing = [
            _start_completion(volume, review.namespace, lookups)
            for volume in incomplete_volumes(review.new)
        ]
        patch: list[Json] = []
        denials = []
        for result in completing:
            outcome = result()
            if isinstance(outcome, Denial):
                denials.append(outcome)
            else:
                patch += outcome
        if denials:
            raise DeniedError(*denials)
        return patch

    def _validate_artifact(self, review: Review, lookups: LookupGroup) -> tuple[Denial, ...]:
        spec = review.new.get("spec") or {}
        image_volumes = False
        if (spec.get("source") or {}).get("image"):
            result = lookups.submit(_mounts_images)
            image_volumes = result()
        return validate_artifact(spec, image_volumes=image_volumes)

    def _store_status_denials(self, review: Review, lookups: LookupGroup) -> tuple[Denial, ...]:
        """Validate an update of a NodeModelStore's status.

        The token's Pod is looked up only if the request does not name the node, as on Kubernetes
        1.29. The chart registers this webhook with `failurePolicy: Fail`.

        Rules: NS-OWN-17, NS-OWN-15.
        """
        verdict = store_status_denials(review.requester, review.name, self._plugin_username)
        if not isinstance(verdict, BoundPod):
            return verdict
        pod = lookups.submit(lambda kube: _find_pod(kube, verdict.name, self._namespace))()
        return bound_pod_denials(verdict, pod, review.name)


def _deletes_artifact(review: Review) -> bool:
    return (review.rbac_resource, review.operation) == ("modelartifacts", "DELETE")


def _start_completion(
    volume: IncompleteVolume, namespace: str, lookups: LookupGroup
) -> PendingResult[list[Json] | Denial]:
    """Start reading a volume's artifact, to get a patch that completes the volume, or a denial."""
    denial = name_denial(volume)
    if denial:
        return lambda: denial

    def lookup(kube: Kube) -> list[Json] | Denial:
        return complete(volume, get_artifact(kube, volume.artifact, namespace), namespace)

    return lookups.submit(lookup)


def _mounts_images(kube: Kube) -> bool:
    """Return whether the cluster's version supports image volumes; False if unknown."""
    try:
        version = json.loads(kube.get_raw("/version", timeout_seconds=LOOKUP_TIMEOUT_SECONDS))
    except KubeError, ValueError:
        return False
    return mounts_images(version)


def _find_pod(kube: Kube, name: str, namespace: str) -> PodFacts | None:
    """Read a Pod from the API server, since it may be newer than any cache."""
    pod = get_or_none(kube, PODS, name, namespace)
    if pod is None:
        return None
    metadata = pod.get("metadata") or {}
    spec = pod.get("spec") or {}
    return PodFacts(metadata.get("uid", ""), spec.get("nodeName", ""))


def _denied(review: Review, denials: Sequence[Denial]) -> Json:
    message = "; ".join(f"{denial.message} ({denial.field})" for denial in denials)
    causes = [
        {"reason": "FieldValueInvalid", "message": denial.message, "field": denial.field}
        for denial in denials
    ]
    details = {
        "name": review.name,
        "group": review.group,
        "kind": review.kind,
        "causes": causes,
    }
    response = _refused(422, "Invalid", message)
    response["status"]["details"] = details
    return response


def _refused(code: int, reason: str, message: str) -> Json:
    status = {"code": code, "reason": reason, "status": "Failure", "message": message}
    return {"allowed": False, "status": status}


def _review_response(review: Review, verdict: Json) -> Response:
    body = {
        "apiVersion": REVIEW_VERSION,
        "kind": "AdmissionReview",
        "response": {"uid": review.uid} | verdict,
    }
    return Response(200, [("Content-Type", "application/json")], json.dumps(body).encode())
