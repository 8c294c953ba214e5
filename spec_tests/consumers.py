"""Helpers for ModelDeployments, Instances and their Pods."""

from typing import Any, Final, NamedTuple

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.strict_dict import StrictDict, only
from spec_tests.warming import PrefetchWorld

NAMESPACE: Final = "team-a"
_HOSTNAME: Final = "kubernetes.io/hostname"
TEMPLATE: Final[Json] = {"spec": {"containers": [{"name": "main", "image": "engine:1"}]}}


class Created(NamedTuple):
    """The UID of a new ModelDeployment or Instance, and the UIDs of the Pods that predate it."""

    uid: str
    earlier_pods: frozenset[str]


def deploy(
    world: World, artifact: str, template: Json | None = None, mode: str = "Node"
) -> Created:
    """Create a ModelDeployment of one Pod. A `template` overrides the manifest's consumer spec."""
    world.set_setting("model-artifact-delivery-mode", mode)
    spec: Json = {"roles": [{"name": "serve", "replicas": 1, "template": template or TEMPLATE}]}
    if not template:
        spec = world.consumer_specs.get("ModelDeployment", spec)
    model = {**spec.get("model", {}), "artifactRef": {"name": artifact}}
    return _create(world, "ModelDeployment", "deployed", {**spec, "model": model})


def instance(world: World, artifact: str, *others: str) -> Created:
    """Create an Instance that mounts `artifact` at /weights, and each of `others` at /NAME."""
    named = {"weights": artifact, **{other: other for other in others}}
    more = [
        {"name": volume, "mountPath": f"/{volume}", "model": {"artifactRef": {"name": name}}}
        for volume, name in named.items()
    ]
    spec = world.consumer_specs.get("Instance", {"template": TEMPLATE})
    return _create(world, "Instance", "single", {**spec, "additionalVolumes": more})


def rendered(world: World, consumer: Created) -> Json:
    """Wait for the Pod of a test's only consumer, which need not own that Pod directly."""

    def new_pods() -> list[Json]:
        pods = world.api.list("v1", "Pod", namespace=NAMESPACE)
        new = [pod for pod in pods if pod["metadata"]["uid"] not in consumer.earlier_pods]
        return [pod for pod in new if not _serves_another_pod(pod)]

    found = world.until(new_pods, "the consumer has a Pod", within_seconds=60)
    return StrictDict(only(found, "new Pod of the consumer"), "the Pod")


def _serves_another_pod(pod: Json) -> bool:
    return any(owner["kind"] == "Pod" for owner in pod["metadata"].get("ownerReferences", ()))


def volumes(pod: Json, kind: str) -> list[Json]:
    """Return the sources of a Pod's volumes of a kind."""
    return [volume[kind] for volume in pod["spec"].get("volumes", []) if kind in volume]


def mount(pod: Json, kind: str) -> Json:
    """Return how a Pod's first container mounts its one volume of a kind."""
    name = only(
        (volume["name"] for volume in pod["spec"]["volumes"] if kind in volume),
        f"{kind} volume in the Pod",
    )
    mounts = pod["spec"]["containers"][0]["volumeMounts"]
    found = only((each for each in mounts if each["name"] == name), f"mount of the volume {name}")
    return StrictDict(found, "the volume mount")


def preferred(pod: Json) -> list[list[str]]:
    """Return the hosts of each preferred affinity term, and check that no host is required.

    An operator may also place a Pod by other labels, such as those of its InstanceType.
    """
    affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
    required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution")
    demands = str([required, pod["spec"].get("nodeSelector")])
    for key in (_HOSTNAME, "metadata.name"):
        assert key not in demands, f"the Pod must require no node by {key}, but requires {demands}"
    found = []
    for term in affinity.get("preferredDuringSchedulingIgnoredDuringExecution", []):
        if _HOSTNAME not in str(term):
            continue
        expression = only(term["preference"]["matchExpressions"], "match expression")
        message = f"a preferred term must be {_HOSTNAME} In, but is {expression}"
        assert expression["key"] == _HOSTNAME, message
        assert expression["operator"] == "In", message
        found.append(list(expression["values"]))
    return found


def report_model(
    world: World, node: str, artifact: Artifact, *, ready: bool = True, **entry: Any
) -> None:
    """Write a node's status as its plugin would, listing an artifact as Ready.

    An unrelated model in use comes first. `entry` overrides fields of the artifact's entry, and
    `ready` is the node's own Ready condition.
    """
    found = world.nodes[node].store()
    entry = {"digest": artifact.digest, "state": "Ready", "sizeBytes": 1} | entry
    other = {"digest": "sha256:" + "00" * 32, "state": "Ready", "sizeBytes": 1, "referenced": True}
    condition = {
        "type": "Ready",
        "status": "True",
        "reason": "Serving",
        "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }
    if not ready:
        condition.update(status="False", reason="InvalidConfiguration")
    capacity = {"totalBytes": 10**12, "storedBytes": 1, "usedPercent": 0}
    world.write_node_status(found, capacity=capacity, models=[other, entry], conditions=[condition])
    world.advance(0)


def _create(world: World, kind: str, name: str, spec: Json) -> Created:
    world.namespace(NAMESPACE)
    PrefetchWorld(world).define(kind)
    metadata = {"name": name, "namespace": NAMESPACE}
    body = {"apiVersion": contract.API, "kind": kind, "metadata": metadata, "spec": spec}
    earlier = world.api.list("v1", "Pod", namespace=NAMESPACE)  # a cluster is slow to collect them
    uid = world.api.create(body)["metadata"]["uid"]
    world.advance(0)
    return Created(uid, frozenset(pod["metadata"]["uid"] for pod in earlier))
