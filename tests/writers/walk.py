"""A random walk with two worker replicas on an emulated cluster with a manual clock.

Each step is a write by another client, an API server fault, a restart or a leader change. The walk
then waits for convergence without further events, so that nothing hides a lost update.
"""

import random
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final, Self

from conformance.embedded import Embedded, host_fault
from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.faults import Refuse
from gpustack_delivery.decisions.settings import (
    DOWNLOAD_CONCURRENCY,
    HUGGING_FACE_ENDPOINT,
    SECRET_NAME,
)
from tests.unit.fakes import secret_data
from tests.unit.worker.replica import ACCOUNT, NAMESPACE, RELEASE, Replica
from tests.writers.actions import BINDING, MODELS, NODES, RandomActions, source
from tests.writers.invariants import API, DRIVER, TEAM, ClusterSnapshot, violations

STEP_SECONDS: Final = 20.0
# Informers back off for half a minute at most, controllers after many failures for five.
CONVERGENCE_STEPS: Final = 45
_STATUS_WEBHOOK: Final = "nodemodelstores-status.validate.worker.gpustack.ai"


class LostUpdateError(AssertionError):
    """The cluster did not converge to its desired state."""


class Walk:
    """A context manager that runs two worker replicas on a cluster that `step` changes randomly."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)  # noqa: S311 - repeatable
        random.seed(seed)  # for the worker's own jitter
        self.clock = ManualClock()
        self.history: list[str] = []
        self._cluster = Cluster(clock=self.clock, translate=host_fault, seed=seed)
        self._stack = ExitStack()
        self._replicas: dict[str, Replica] = {}
        self._concurrency = 8

    def __enter__(self) -> Self:
        """Start the cluster, install the chart, and begin with two replicas."""
        with ExitStack() as stack:
            cluster = stack.enter_context(self._cluster)
            hub = cluster.add_hub()
            for name in MODELS:
                hub.add_repository(f"org/{name}", {"model.bin": name.encode() * 9})
            Embedded(cluster, values={"publicApi": {"enabled": False}}).install()
            _remove_status_webhook(cluster)
            self._environment = {
                HUGGING_FACE_ENDPOINT.seed_variable: hub.url,
                DOWNLOAD_CONCURRENCY.seed_variable: str(self._concurrency),
            }
            stack.callback(self._stop_all)
            for name in ("r1", "r2"):
                self._start(name)
            for name in NODES:
                cluster.fake_nodes.add(name, labels={"pool": "gpu"}, drivers=[DRIVER])
            create = cluster.client.create
            create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": TEAM}})
            store = {"apiVersion": API, "kind": "ModelStore", "metadata": {"name": "pool"}}
            create({**store, "spec": {"nodeSelector": {}}})
            create(_namespaced("ModelStoreBinding", "binding", BINDING))
            for name in MODELS:
                create(_namespaced("ModelArtifact", name, {"source": source(name)}))
            self._actions = RandomActions(cluster, self._rng)
            self._converge()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def step(self) -> None:
        """Perform one random action and, most of the time, wait for convergence.

        Raises:
            LostUpdateError: the cluster does not converge.
        """
        disruptions: list[Callable[[], str]] = [
            self._restart,
            self._crash,
            self._steal_lease,
            self._configure,
        ]
        chosen = self._rng.choice([*disruptions, *[self._actions.act] * 16])
        self.history.append(chosen())
        if self._rng.random() < 0.3:  # overlap this step with the next
            return
        self._converge()

    def _converge(self) -> None:
        for _ in range(CONVERGENCE_STEPS):
            self._advance()
            found = violations(ClusterSnapshot(self._cluster.client), self._concurrency)
            if not found:
                return
        self._cluster.faults.clear()
        raise LostUpdateError("; ".join(found))

    def _advance(self) -> None:
        self._cluster.fake_nodes.renew()
        self._actions.remove_terminating_pods()
        self.clock.advance(STEP_SECONDS)
        self._cluster.settle()

    def _configure(self) -> str:
        self._concurrency = self._concurrency % 20 + 1
        data = secret_data({DOWNLOAD_CONCURRENCY.name: str(self._concurrency)})
        metadata = {"name": SECRET_NAME, "namespace": NAMESPACE}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata}
        self._cluster.apply({**secret, "data": data})
        return "configure"

    def _restart(self) -> str:
        """Stop a replica gracefully and start it again."""
        name = self._rng.choice(sorted(self._replicas))
        self._stop(name)
        self._start(name)
        return f"restart {name}"

    def _crash(self) -> str:
        """Stop a replica without releasing its Lease, and start another."""
        name = self._rng.choice(sorted(self._replicas))
        rule = self._cluster.faults.add(Refuse(503), verb="update", resource="leases")
        self._stop(name)
        self._cluster.faults.remove(rule)
        self._start(f"{name}'")
        return f"crash {name}"

    def _steal_lease(self) -> str:
        """Give the Lease to a holder that never renews it."""
        patch = {"spec": {"holderIdentity": "nobody", "leaseDurationSeconds": 1}}
        client = self._cluster.client
        client.patch("coordination.k8s.io/v1", "Lease", ACCOUNT, patch, namespace=NAMESPACE)
        return "steal lease"

    def _start(self, name: str) -> None:
        replica = Replica(self._cluster, name, self._environment)
        self._cluster.faults.clear()  # failed starts are tested elsewhere
        self._replicas[name] = replica.__enter__()

    def _stop(self, name: str) -> None:
        self._replicas.pop(name).__exit__()
        for other in self._replicas.values():
            other.serve()

    def _stop_all(self) -> None:
        for name in list(self._replicas):
            self._stop(name)


def _namespaced(kind: str, name: str, spec: dict[str, object]) -> dict[str, object]:
    metadata = {"name": name, "namespace": TEAM}
    return {"apiVersion": API, "kind": kind, "metadata": metadata, "spec": spec}


def _remove_status_webhook(cluster: Cluster) -> None:
    """Let any user write a NodeModelStore's status, since these nodes run no plugin Pod."""
    kind = ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration")
    found = cluster.client.get(*kind, RELEASE)
    found["webhooks"] = [hook for hook in found["webhooks"] if hook["name"] != _STATUS_WEBHOOK]
    cluster.client.update(found)
