"""Sends AdmissionReviews to the webhooks' handler, as the API server does."""

import json
from typing import Any

from gpustack_delivery.api_types.resources import GROUP, VALIDATING_WEBHOOKS, Json
from gpustack_delivery.httpd import Headers, Request
from gpustack_delivery.worker.admission.callers import SecretPaths
from gpustack_delivery.worker.admission.lookups import Lookups
from gpustack_delivery.worker.admission.pods import WarmNodes
from gpustack_delivery.worker.admission.prefetches import PrefetchAdmission
from gpustack_delivery.worker.admission.webhooks import Webhooks
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import SteppedClock
from tests.unit.worker.harness import NAMESPACE

WORKER = "system:serviceaccount:gpustack-system:worker"
PLUGIN = "system:serviceaccount:gpustack-system:model-manager"


class WebhookClient:
    """Calls the worker's webhook handler in process, and records the result of each review."""

    def __init__(self, kube: EmulatedKube, clock: SteppedClock, timeout: str = "10s") -> None:
        self.kube = kube
        self.reviews: list[tuple[str, str]] = []
        self._query = f"timeout={timeout}"
        prefetches = PrefetchAdmission(kube, clock)  # not started, so each review lists the nodes
        self.webhooks = Webhooks(
            Lookups(kube, clock),
            self,
            prefetches,
            WarmNodes(kube, clock, prefetches.nodes),
            SecretPaths([(VALIDATING_WEBHOOKS, "ours")]),
            worker_username=WORKER,
            plugin_username=PLUGIN,
            namespace=NAMESPACE,
            completes_volumes=True,
        )

    def reviewed(self, resource: str, result: str) -> None:
        """Record an admission review's resource and result; implements `ReviewObserver`."""
        self.reviews.append((resource, result))

    def send(self, path: str, body: bytes, method: str = "POST") -> tuple[int, bytes]:
        """Send a raw body; return the response's status and body."""
        request = Request(method, path, path, self._query, Headers(), body)
        response = self.webhooks.handle(request)
        assert isinstance(response.body, bytes)
        return response.status, response.body

    def review(self, target: str, *, path: str = "/validate", **fields: Any) -> Json:
        """Send an AdmissionReview for `target` (resource[/subresource]); return its `response`."""
        resource, _, subresource = target.partition("/")
        request = {
            "uid": "review-1",
            "resource": {"group": fields.get("group", GROUP), "resource": resource},
            "kind": {"kind": "ModelArtifact"},
            "name": fields.get("name", "x"),
            "namespace": fields.get("namespace", ""),
            "operation": fields.get("operation", "CREATE"),
            "userInfo": {"username": fields.get("user", "tenant"), "extra": fields.get("extra")},
            "object": fields.get("new"),
            "oldObject": fields.get("old"),
        }
        if subresource:
            request["subResource"] = subresource
        review = {"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1"}
        status, body = self.send(
            f"{path}/{target}", json.dumps(review | {"request": request}).encode()
        )
        assert status == 200
        returned = json.loads(body)
        assert returned["kind"] == review["kind"]
        assert returned["apiVersion"] == review["apiVersion"]
        response: Json = returned["response"]
        assert response["uid"] == "review-1"
        return response
