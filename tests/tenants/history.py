"""Draws the steps of a history, takes each on an emulated cluster, and tells the oracle of it."""

import json
import random
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from math import inf
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

from emulator.contracts import DeleteOptions, Json
from emulator.errors import ApiError
from emulator.hubs import Status
from gpustack_delivery.__main__ import main
from gpustack_delivery.kube.client import connect
from spec_tests.contract import API, DRIVER
from spec_tests.targets.loopback import free_port
from tests.tenants.checks import MODELS, SIZE_BYTES, Checks, Fault, token
from tests.tenants.oracle import REVALIDATE_SECONDS, Artifact, Oracle, Prefetch, Tenant
from tests.unit.fakes import refusing_address, secret_data
from tests.unit.installed.installation import Installation, installed

NAMESPACES = ("team-a", "team-b")
NAMES = ("one", "two")
POOLS = ("small", "big")
ACCESS = ("public", "public", "private", "private", "gated", "guarded", "guarded")
STEPS = {
    "replace_artifact": 16,
    "delete_artifact": 1,
    "start_pod": 20,
    "ask_for_placement": 4,
    "replace_prefetch": 6,
    "toggle_deployment": 3,
    "toggle_token": 3,
    "change_access": 3,
    "toggle_outage": 3,
    "toggle_cut": 3,
    "restart_plugin": 1,
    "restart_worker": 1,
    "import_model": 2,
    "toggle_grant": 5,
    "replace_namespace": 1,
    "move_node": 2,
    "wait": 7,
}
"""The methods of `History` that are steps, and their weights."""
_TICK_SECONDS = 15
_STEP_SECONDS = 3
_AT_ONCE = DeleteOptions(grace_period_seconds=0)


class _Guard(Status):
    """A mirror's rule by path, which refuses the weights of guarded repositories to non-readers."""

    def __init__(self, oracle: Oracle) -> None:
        super().__init__(403)
        self.oracle = oracle

    def applies_to(self, request, reply) -> bool:
        model = request.path.split("/")[2]
        readers = [one for one in self.oracle.tenants.values() if model in one.readable]
        allowed = {f"Bearer {token(one, 'hub')}" for one in readers}
        is_guarded = self.oracle.access[model] == "guarded"
        return is_guarded and request.headers.get("Authorization") not in allowed


class History:
    """One seed's history. A step returns what it did, or None if it is impossible now."""

    def __init__(self, env: Installation, seed: int) -> None:
        self.env = env
        self.client = env.cluster.client
        self.random = random.Random(seed)  # noqa: S311 - it has to be repeatable
        self.log: list[str] = []
        self.owners = 0
        self.seconds = _STEP_SECONDS  # that pass after the present step
        self.slot = NAMESPACES[0], NAMES[0]
        nodes = dict(zip(("node-a", "node-b"), POOLS, strict=True))
        self.oracle = Oracle(dict.fromkeys(MODELS, "public"), nodes)
        self.checks = Checks(env, self.oracle)
        self.relays, self.plugins = {}, {}
        self.outage = env.hub.faults.add(Status(503), at="any", times=0)
        env.hub.faults.add(_Guard(self.oracle), at="resolve", path="*.safetensors")

    def set_up(self) -> None:
        cluster = self.env.cluster
        for node, pool in self.oracle.pools.items():
            cluster.add_node(node, labels=_labels(pool))
            self.relays[node] = cluster.add_relay(node, ("127.0.0.1", urlsplit(cluster.url).port))
            self._start_plugin(node)
            self._create("ModelStore", pool, spec=_selecting([pool]))
            self._create(
                "InstanceType", pool, spec={"acceleratable": True, "acceleratorGroup": pool}
            )
        for model, tree in MODELS.items():
            self.env.hub.add_repository(f"acme/{model}", tree.contents())
            flags = "--medium", "-q", f"--endpoint={self.env.hub.url}"
            assert main(["pull", f"acme/{model}", str(cluster.folder / model), *flags]) == 0
            self.log.append(self._set_access(model, self.random.choice(ACCESS)))
        self.log += map(self._move_in, NAMESPACES)

    def run(self, steps: int) -> Iterator[Fault]:
        """Take steps, and yield every fault as soon as it shows."""
        for number in range(1, steps + 1):
            self.seconds, did = _STEP_SECONDS, None
            self.oracle.update(self.env.clock.monotonic())
            while did is None:
                (step,) = self.random.choices(list(STEPS), list(STEPS.values()))
                did = getattr(self, step)()
            self.log.append(f"{number:3}. at {self.oracle.now:4.0f} s: {did}")
            self.oracle.update(self.oracle.now)
            for passed in range(0, self.seconds, _TICK_SECONDS):
                self.env.clock.advance(min(_TICK_SECONDS, self.seconds - passed))
                yield from self.checks.beyond_rights()
                self.oracle.update(self.env.clock.monotonic())
                yield from self.checks.overdue()

    # What tenants do

    def replace_artifact(self) -> str | None:
        namespace, tenant, name = self._slot()
        if name in tenant.artifacts and self._mostly():
            return None
        self._remove_artifact(namespace, tenant, name)
        model, other = self.random.sample(list(MODELS), 2)
        repository = model if self._mostly() else None
        (expected,) = self.random.choices((None, model, other), (5, 4, 1))
        expected = expected if repository else model
        has_secret = bool(repository) and self._mostly()
        source = {"repository": f"acme/{model}"} | _secret("secretRef", has_secret and "hub")
        spec = {"source": {"huggingFace" if repository else "modelScope": source}}
        if expected:
            spec["expectedDigest"] = MODELS[expected].digest
        self._create("ModelArtifact", name, namespace, spec=spec)
        tenant.artifacts[name] = Artifact(repository, has_secret, expected, self.oracle.now)
        if has_secret:
            self.checks.uses.add((token(tenant, "hub"), model))
        return f"{namespace} makes the artifact {name}: {repository=}, {has_secret=}, {expected=}"

    def delete_artifact(self) -> str | None:
        namespace, tenant, name = self._slot()
        if name not in tenant.artifacts:
            return None
        self._remove_artifact(namespace, tenant, name)
        return f"{namespace} deletes the artifact {name}"

    def start_pod(self) -> str | None:
        namespace, tenant, name = self._slot()
        if name not in tenant.artifacts and not self.oracle.cuts:
            return None
        node, secret = self._node(), self.random.choice(("hub", "hub", "hub", "spare", None))
        self._replace_pod(namespace, f"{name}-{node}", name, secret, nodeName=node)
        return f"{namespace} starts a Pod for {name} on {node} with the Secret {secret}"

    def ask_for_placement(self) -> str | None:
        namespace, tenant, name = self._slot()
        if name not in tenant.artifacts:
            return None
        self._replace_pod(namespace, "unscheduled", name, "hub", schedulerName="none")
        return f"{namespace} makes a Pod for {name} that is not scheduled"

    def replace_prefetch(self) -> str | None:
        namespace, tenant, name = self._slot()
        if name not in tenant.artifacts:
            return None
        self._delete("ModelPrefetch", name, namespace)
        tenant.prefetches.pop(name, None)
        pools = self.random.choice((None, POOLS, POOLS[:1], POOLS[1:]))
        prefetch = Prefetch(pools, pinned=self._mostly())
        spec = {"artifactRef": {"name": name}, "bindingRef": {"name": "budget"}}
        spec["retention"] = {"pinned": prefetch.pinned}
        if pools:
            spec["placement"] = _selecting(pools)
        try:
            self._create("ModelPrefetch", name, namespace, spec=spec)
        except ApiError as refusal:
            if "denied the request" not in str(refusal):
                raise
            return f"{namespace} has no prefetch {name}, since {prefetch} is refused"
        tenant.prefetches[name] = prefetch
        return f"{namespace} makes the prefetch {name}: {prefetch}"

    def toggle_deployment(self) -> str | None:
        namespace, tenant, name = self._slot()
        if name not in tenant.artifacts:
            return None
        if tenant.deployments.pop(name, None):
            self._delete("ModelDeployment", name, namespace)
            return f"{namespace} deletes the deployment {name}"
        pool = tenant.deployments[name] = self.random.choice(POOLS)
        pod = {"nodeSelector": {"pool": pool}, "containers": [{"name": "main", "image": "x"}]}
        role = {"name": "serve", "replicas": 1, "instanceType": pool, "template": {"spec": pod}}
        spec = {"model": {"artifactRef": {"name": name}}, "roles": [role]}
        self._create("ModelDeployment", name, namespace, spec=spec)
        return f"{namespace} deploys {name} on the pool {pool}"

    # What happens at the hub

    def toggle_token(self) -> str | None:
        namespace, tenant, _ = self._slot()
        if tenant.has_valid_token and self._mostly():
            return None
        tenant.has_valid_token = not tenant.has_valid_token
        if tenant.has_valid_token:
            self.env.hub.add_token(token(tenant, "hub"), tenant.user)
            return f"the token of {namespace} is restored"
        self.env.hub.remove_token(token(tenant, "hub"))
        return f"the token of {namespace} is withdrawn"

    def change_access(self) -> str:
        return self._set_access(self.random.choice(list(MODELS)), self.random.choice(ACCESS))

    def toggle_outage(self) -> str | None:
        if not self.oracle.hub_is_down and self._mostly():
            return None
        self.oracle.hub_is_down = not self.oracle.hub_is_down
        self.outage.times = None if self.oracle.hub_is_down else 0
        return "the hub goes down" if self.oracle.hub_is_down else "the hub is back"

    # What happens to the cluster

    def toggle_cut(self) -> str | None:
        node = self._node()
        cut = self.oracle.cuts.get(node)
        if not self.oracle.cuts and not self._mostly():
            self.relays[node].cut()
            self.oracle.cut_off(node)
            return f"the plugin of {node} loses the API server"
        if cut is None or cut.ended != inf:
            return None
        self.relays[node].restore()
        cut.ended = self.oracle.now
        return f"the plugin of {node} reaches the API server again"

    def restart_plugin(self) -> str | None:
        node = self._node()
        if node in self.oracle.cuts:
            return None
        self.plugins[node].stop()
        self._start_plugin(node)
        return f"the plugin of {node} restarts"

    def restart_worker(self) -> str:
        self.env.embedded.stop_worker()
        self.env.embedded.start_worker()
        return "the worker restarts"

    def import_model(self) -> str:
        node, model = self.random.choice(self.env.cluster.nodes), self.random.choice(list(MODELS))
        medium = self.env.cluster.folder / model
        assert main(["import", f"--cache-root={node.cache_root}", str(medium)]) == 0
        self.oracle.copies.add((node.name, model))
        return f"{model} is imported on {node.name}"

    def toggle_grant(self) -> str | None:
        namespace, tenant, _ = self._slot()
        model = self.random.choice(list(MODELS))
        if model not in tenant.grants and self._mostly():
            return None
        tenant.grants ^= {model}
        if model not in tenant.grants:
            self._delete("ModelGrant", f"{namespace}-{model}")
            return f"the grant of {model} to {namespace} is withdrawn"
        spec = {"namespace": namespace, "manifestDigest": MODELS[model].digest}
        self._create("ModelGrant", f"{namespace}-{model}", spec=spec)
        return f"{model} is granted to {namespace}"

    def replace_namespace(self) -> str:
        return self._move_in(self.random.choice(NAMESPACES))

    def move_node(self) -> str:
        node = self._node()
        (pool,) = set(POOLS) - {self.oracle.pools[node]}
        self.oracle.pools[node] = pool
        self.client.patch("v1", "Node", node, {"metadata": {"labels": _labels(pool)}})
        return f"{node} moves to the pool {pool}"

    def wait(self) -> str:
        self.seconds = self.random.choice((90, 90, 150))
        return f"{self.seconds} seconds pass"

    # The parts of steps

    def _mostly(self) -> bool:
        """Return True more often than not, which keeps much of the cluster working."""
        return self.random.random() < 0.7

    def _slot(self) -> tuple[str, Tenant, str]:
        """Return a namespace, its tenant and an artifact's name; often those of the last step."""
        if self.random.random() < 0.5:
            self.slot = self.random.choice(NAMESPACES), self.random.choice(NAMES)
        namespace, name = self.slot
        return namespace, self.oracle.tenants[namespace], name

    def _node(self) -> str:
        return self.random.choice(list(self.oracle.pools))

    def _create(self, kind: str, name: str, namespace: str = "", **body: Json) -> None:
        metadata = {"name": name, "namespace": namespace}
        self.client.create(
            {"apiVersion": _version(kind), "kind": kind, "metadata": metadata} | body
        )

    def _delete(self, kind: str, name: str, namespace: str = "") -> None:
        """Delete an object if it exists, and let the cluster notice."""
        if any(
            one["metadata"]["name"] == name
            for one in self.client.list(_version(kind), kind, namespace=namespace)
        ):
            self.client.delete(_version(kind), kind, name, namespace=namespace, options=_AT_ONCE)
            self.env.cluster.settle()

    def _remove_artifact(self, namespace: str, tenant: Tenant, name: str) -> None:
        self._delete("ModelDeployment", name, namespace)  # it would hold the artifact
        self._delete("ModelArtifact", name, namespace)
        tenant.deployments.pop(name, None)
        tenant.artifacts.pop(name, None)

    def _replace_pod(
        self, namespace: str, name: str, artifact: str, secret: str | None, **spec: str
    ) -> None:
        self._delete("Pod", name, namespace)
        csi = {"driver": DRIVER, "readOnly": True, "volumeAttributes": {"artifactName": artifact}}
        volumes = [{"name": "model", "csi": csi | _secret("nodePublishSecretRef", secret)}]
        mounts = [{"name": "model", "mountPath": "/model"}]
        containers = [{"name": "main", "image": "x", "volumeMounts": mounts}]
        pod = spec | {"containers": containers, "volumes": volumes}
        self._create("Pod", name, namespace, spec=pod)

    def _set_access(self, model: str, access: str) -> str:
        self.oracle.access[model] = access
        repository = self.env.hub.find_repository(f"acme/{model}")
        repository.private, repository.gated = access == "private", access == "gated"
        return f"the repository {model} is {access}"

    def _move_in(self, namespace: str) -> str:
        """Make a namespace anew, for a new tenant with its own tokens and binding."""
        self._delete("Namespace", namespace)
        for pod in self.client.list("v1", "Pod", namespace=namespace):  # without a grace period
            self._delete("Pod", pod["metadata"]["name"], namespace)
        self._create("Namespace", namespace)
        self.owners += 1
        readable = {model for model in MODELS if self._mostly()}
        pools = self.random.choice((POOLS, POOLS, POOLS[:1], POOLS[1:]))
        tenant = Tenant(f"user{self.owners}", pools, self.random.choice((1, 2, 4)), readable)
        self.oracle.tenants[namespace] = tenant
        for model in readable:
            self.env.hub.find_repository(f"acme/{model}").readers.add(tenant.user)
        for secret in ("hub", "spare"):  # no artifact uses the second
            self.env.hub.add_token(token(tenant, secret), tenant.user)
            data = secret_data({"token": token(tenant, secret)})
            self._create("Secret", secret, namespace, data=data)
        spec = {"storeRefs": [{"name": pool} for pool in pools], "allowPinned": True}
        spec["quota"] = {"bytes": str(tenant.copies * SIZE_BYTES)}
        self._create("ModelStoreBinding", "budget", namespace, spec=spec)
        return (
            f"{namespace} is made anew for {tenant.user}, who may read {sorted(readable)} at the "
            f"hub and prefetch {tenant.copies} copies in the pools {pools}"
        )

    def _start_plugin(self, name: str) -> None:
        """Start a plugin that reaches the API server through its node's relay."""

        def through_relay(kubeconfig: str):
            config = json.loads(Path(kubeconfig).read_text())
            host, port = self.relays[name].address
            config["clusters"][0]["cluster"]["server"] = f"https://{host}:{port}"
            Path(kubeconfig).write_text(json.dumps(config))
            return connect(kubeconfig)

        (node,) = (one for one in self.env.cluster.nodes if one.name == name)
        with patch("conformance.embedded.connect", through_relay):
            self.plugins[name] = self.env.embedded.start_plugin(node)


def _version(kind: str) -> str:
    return "v1" if kind in {"Namespace", "Pod", "Secret"} else API


def _secret(field: str, name: str | None) -> Json:
    return {field: {"name": name}} if name else {}


def _labels(pool: str) -> Json:
    prefix = "acceleratable.feature.gpustack.ai/"
    return {"pool": pool} | {prefix + one: str(one == pool).lower() for one in POOLS}


def _selecting(pools: tuple[str, ...]) -> Json:
    term = {"key": "pool", "operator": "In", "values": list(pools)}
    return {"nodeSelector": {"matchExpressions": [term]}}


@contextmanager
def history(seed: int) -> Iterator[History]:
    """Install the chart with its default values. A failure inside tells the seed and steps."""
    with ExitStack() as stack:
        settings = {
            "model-artifact-revalidate-interval": f"{REVALIDATE_SECONDS}s",
            "model-artifact-modelscope-endpoint": f"http://{stack.enter_context(refusing_address())}",
        }
        values = {"modelManager": {"port": free_port()}}  # the default may be taken on this machine
        made = History(stack.enter_context(installed(values, settings=settings)), seed)
        stack.enter_context(closing(made.checks))
        try:
            made.set_up()
            yield made
        except Exception as error:
            error.add_note("\n".join([f"The history of seed {seed}:", *made.log]))
            raise
