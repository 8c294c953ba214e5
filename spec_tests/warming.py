"""Helpers for ModelStores, ModelStoreBindings, ModelPrefetches and warm-up Pods."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Any, Final

from emulator.contracts import DeleteOptions, Json
from emulator.errors import ApiError
from spec_tests import contract
from spec_tests.access import expect_refusal
from spec_tests.assertions import with_details
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import StrictDict
from spec_tests.targets import Inapplicable

NAMESPACE: Final = "team-a"
NODE_BYTES: Final = 3_840_755_982_336
"""The size of a node's cache in the reports that the suite writes."""
_CLUSTER_SCOPED: Final = {"ModelStore", "NodeModelStore", "InstanceType"}


class PrefetchWorld:
    """Creates and reads the prefetch objects of one world.

    It remembers its writes, so that a failed wait can name those that may have caused it. The
    worker comes to rest before a step, so that no earlier event makes it notice that step.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.api = world.api
        self._steps: list[str] = []
        self._right_after: dict[str, int] = {}
        """For each thing that was awaited, after how many steps it was last as expected."""
        self._models: list[Artifact] = []
        self._was_checked = False

    # writing

    def _before_step(self) -> None:
        """Let the worker come to rest, unless this step only continues the one before it."""
        if self._was_checked:
            self._was_checked = False
            self.world.come_to_rest()

    def did(self, step: str) -> None:
        """Remember the test's action for timeout messages, and let the worker react."""
        self._steps.append(step)
        self.world.advance(0)

    def model(self, name: str, size_bytes: int = 1_000, namespace: str = NAMESPACE) -> Artifact:
        """Resolve an artifact of one file. Those of the same size have the same digest."""
        tree = contract.one_file("model.bin", contract.pseudo_random(size_bytes, seed=3))
        repository = self.world.repository(f"acme/{namespace}-{name}", tree)
        artifact = self.world.artifact(name, repository=repository, namespace=namespace)
        self._models.append(artifact)
        self.did(f"ModelArtifact {namespace}/{name} resolved with {size_bytes:,} bytes")
        return artifact

    def locked_model(
        self, name: str, size_bytes: int = 1_000, namespace: str = NAMESPACE
    ) -> Artifact:
        """Like `model`, but the hub refuses the artifact's token until `unlock`."""
        tree = contract.one_file("model.bin", contract.pseudo_random(size_bytes, seed=3))
        repository = self.world.repository(f"acme/{namespace}-{name}", tree, private=True)
        locked = replace(repository, token="unknown_token")
        artifact = self.world.unresolved(name, locked, namespace=namespace)
        self.did(f"ModelArtifact {namespace}/{name} was created with a wrong token")
        return artifact.with_token(repository.token)

    def unlock(self, artifact: Artifact) -> None:
        """Give an artifact of `locked_model` its token, and wait until it has resolved."""
        self._before_step()
        self.world.secret(f"{artifact.name}-token", artifact.token, namespace=artifact.namespace)
        self.world.until(
            lambda: self.world.resolved(artifact),
            f"{artifact.name} resolves with the right token",
            within_seconds=660,
        )
        self.did(f"ModelArtifact {artifact.name} resolved")

    def store(
        self, name: str = "pool", labels: Mapping[str, str] | None = None, **spec: Any
    ) -> Json:
        """Create a ModelStore that selects the nodes with these labels, by default all nodes."""
        if labels:
            selector = {"matchLabels": dict(labels)}
        else:
            selector = self.world.every_node()
        return self._create("ModelStore", name, "", {"nodeSelector": selector, **spec})

    def binding(
        self,
        name: str = "grant",
        *,
        stores: Sequence[str] = ("pool",),
        quota: str | int = "1Gi",
        namespace: str = NAMESPACE,
        **spec: Any,
    ) -> Json:
        """Create a ModelStoreBinding."""
        body = {"storeRefs": [{"name": store} for store in stores], "quota": {"bytes": quota}}
        self.world.namespace(namespace)
        return self._create("ModelStoreBinding", name, namespace, {**body, **spec})

    def prefetch(
        self,
        artifact: Artifact | str,
        name: str = "warm",
        *,
        namespace: str = NAMESPACE,
        labels: Mapping[str, str] | None = None,
        **spec: Any,
    ) -> Json:
        """Create a ModelPrefetch, by default for all nodes and with the binding named "grant"."""
        named = artifact if isinstance(artifact, str) else artifact.name
        body: Json = {
            "artifactRef": {"name": named},
            "bindingRef": {"name": "grant"},
            "placement": {"nodeSelector": self.world.every_node()},
        }
        return self._create("ModelPrefetch", name, namespace, {**body, **spec}, labels or {})

    def instance_type(self, name: str, **spec: Any) -> Json:
        """Create an InstanceType. Raises Inapplicable if the declared contract uses none."""
        reason = self.world.replaced_rules.get("MP-PLC-01")
        if reason:
            raise Inapplicable(reason)
        self.define("InstanceType", "Cluster")
        return self._create("InstanceType", name, "", {"os": "linux", "arch": "amd64", **spec})

    def deployment(self, name: str, artifact: Artifact, *instance_types: str) -> Json:
        """Create a ModelDeployment that runs an artifact on InstanceTypes."""
        self.define("ModelDeployment")
        spec = dict(self.world.consumer_specs.get("ModelDeployment", {"roles": []}))
        spec["model"] = {**spec.get("model", {}), "artifactRef": {"name": artifact.name}}
        if instance_types:
            role: Json = next(iter(spec.get("roles", ())), {})
            spec["roles"] = [{**role, "name": one, "instanceType": one} for one in instance_types]
        return self._create("ModelDeployment", name, artifact.namespace, spec)

    def instance(self, name: str, artifact: Artifact, *others: Artifact) -> Json:
        """Create an Instance with a volume for each of `others`, and then one for `artifact`."""
        self.define("Instance")
        volumes = [
            {"name": each, "mountPath": f"/{each}", "model": {"artifactRef": {"name": each}}}
            for each in (*(other.name for other in others), artifact.name)
        ]
        spec = {**self.world.consumer_specs.get("Instance", {}), "additionalVolumes": volumes}
        return self._create("Instance", name, artifact.namespace, spec)

    def change(self, kind: str, name: str, namespace: str = NAMESPACE, **spec: Any) -> None:
        """Change fields of an object's spec; None removes one."""
        space = _namespace_of(kind, namespace)
        self._before_step()
        self.api.patch(contract.API, kind, name, {"spec": spec}, namespace=space)
        self.did(f"the spec of {kind} {name} was patched with {spec}")

    def delete(self, kind: str, name: str, namespace: str = NAMESPACE) -> None:
        """Delete an object."""
        self._before_step()
        self.api.delete(contract.API, kind, name, namespace=_namespace_of(kind, namespace))
        self.did(f"{kind} {name} was deleted")

    def remove(self, kind: str, name: str, namespace: str = NAMESPACE) -> None:
        """Delete an object, and wait until no finalizer holds it any more."""
        self.delete(kind, name, namespace)
        space = _namespace_of(kind, namespace)
        fields = f"metadata.name={name}"
        self.world.until(
            lambda: not self.api.list(contract.API, kind, namespace=space, fields=fields),
            f"the deleted {kind} {name} is gone",
            within_seconds=60,
        )
        self.world.advance(0)

    def evict(self, pod: Json) -> None:
        """Delete a warm-up Pod at once, unless the worker has just done so."""
        name = pod["metadata"]["name"]
        space = pod["metadata"]["namespace"]
        self._before_step()
        try:
            self.api.delete(
                "v1", "Pod", name, namespace=space, options=DeleteOptions(grace_period_seconds=0)
            )
        except ApiError as error:
            if error.code != 404:
                raise
        self.did(f"the warm-up Pod of {node_of(pod)} was deleted")

    def refused(self, act: Callable[..., object], *given: Any, **named: Any) -> str:
        """Call a function, expect admission to refuse its write, and return the message."""
        with expect_refusal("the write") as admission:
            act(*given, **named)
        return admission.message

    def register(self, node: str) -> None:
        """List the driver on a node's CSINode, as its plugin's registration would."""
        spec = {"drivers": [{"name": contract.DRIVER, "nodeID": node}]}
        self.api.patch("storage.k8s.io/v1", "CSINode", node, {"spec": spec})
        self.world.until(
            lambda: self.world.nodes[node].store() or None,
            f"{node} has a NodeModelStore",
            within_seconds=60,
        )

    def report(self, node: str, *models: Json, stored_bytes: int = 0) -> None:
        """Write a node's status as the plugin that runs there would."""
        self._before_step()
        found = self.world.until(
            self.world.nodes[node].store, f"{node} has a NodeModelStore", within_seconds=60
        )
        capacity = {"totalBytes": NODE_BYTES, "storedBytes": stored_bytes, "usedPercent": 0}
        self.world.write_node_status(found, capacity=capacity, models=list(models))
        listed = ", ".join(f"{model['digest'][:15]}… as {model['state']}" for model in models)
        self.did(f"{node} reported {listed or 'no model'}")

    def label(self, node: str, labels: Mapping[str, str | None]) -> None:
        """Label a node; None removes a label."""
        self._before_step()
        self.api.patch(
            "v1", "Node", self.world.nodes[node].name, {"metadata": {"labels": dict(labels)}}
        )
        self.did(f"the labels of {node} were patched with {dict(labels)}")

    # reading

    def expect(
        self, what: str, read: Callable[[], object], expected: object, *, within_seconds: int = 60
    ) -> None:
        """Wait until `read` returns what is expected; a timeout names the steps that led to it."""
        with self._checking(what) as once:
            self.world.expect(f"{what} {once}", read, expected, within_seconds=within_seconds)

    @contextmanager
    def _checking(self, what: str) -> Iterator[str]:
        """Give the words that say when `what` is checked, and list the steps if the block fails.

        Any step since `what` was last right may be the cause, so the last is named only if it is
        the only one.
        """
        right_after = self._right_after.get(what)
        steps = self._steps[right_after:]
        lines = [f"{number}. {step}" for number, step in enumerate(steps, 1)]
        since = "the test began" if right_after is None else "it was last as expected"
        if len(steps) > 1:
            with with_details([f"The steps since {since}:", *lines]):
                yield f"after {len(steps)} steps"
        else:
            yield f"once {self._steps[-1] if self._steps else 'the test began'}"
        self._right_after[what] = len(self._steps)
        self._was_checked = True

    def get(self, kind: str, name: str, namespace: str = NAMESPACE) -> Json:
        """Return an object."""
        space = _namespace_of(kind, namespace)
        found: Json = self.api.get(contract.API, kind, name, namespace=space)
        return StrictDict(found, f"{kind} {name}")

    def status(self, name: str = "warm", kind: str = "ModelPrefetch", **where: str) -> Json:
        """Return an object's status, a prefetch's unless told otherwise."""
        found: Json = self.get(kind, name, **where).get("status", {})
        return StrictDict(found, f"status of {kind} {name}")

    def condition(
        self, condition: str, name: str = "warm", kind: str = "ModelPrefetch", **where: str
    ) -> Json:
        """Return a condition of an object, by default of a prefetch. An absent one is empty."""
        conditions: list[Json] = self.status(name, kind, **where).get("conditions", [])
        for found in conditions:
            if found["type"] == condition:
                return found
        return StrictDict({}, f"condition {condition} of {kind} {name}")

    def wait(
        self,
        condition: str,
        status: str,
        name: str = "warm",
        kind: str = "ModelPrefetch",
        *,
        within_seconds: int = 120,
    ) -> Json:
        """Wait until a condition has a status, whatever its reason, and return the condition."""

        def poll() -> Json | None:
            found = self.condition(condition, name, kind)
            if found.get("status") == status:
                return found
            return None

        what = f"{condition} of {kind} {name}"
        with self._checking(what) as once:
            return self.world.until(
                poll, f"{what} is {status} {once}", within_seconds=within_seconds
            )

    def pods(self, prefetch: str = "warm", namespace: str = NAMESPACE) -> list[Json]:
        """Return a prefetch's warm-up Pods, in order of their nodes."""
        owned = [
            StrictDict(pod, "the warm-up Pod")
            for pod in self.api.list("v1", "Pod", namespace=namespace)
            for owner in pod["metadata"].get("ownerReferences", [])
            if owner["kind"] == "ModelPrefetch" and owner["name"] == prefetch
        ]
        return sorted(owned, key=node_of)

    def rendered(self, count: int, prefetch: str = "warm") -> list[Json]:
        """Wait until a ModelPrefetch owns at least `count` Pods, and return them."""

        def poll() -> list[Json] | None:
            found = self.pods(prefetch)
            return found if len(found) >= count else None

        self._was_checked = True
        return self.world.until(
            poll, f"ModelPrefetch {prefetch} has {count} warm-up Pods", within_seconds=60
        )

    def entry(
        self, artifact: Artifact, state: str = "Ready", *, unused_hours: int = 0, **more: Any
    ) -> Json:
        """Return a status.models entry for an artifact."""
        entry: Json = {"digest": artifact.digest, "state": state, **more}
        if state == "Ready":
            used = self.world.now() // 3600 * 3600 - unused_hours * 3600
            moment = datetime.fromtimestamp(used, UTC).isoformat().replace("+00:00", "Z")
            entry |= {"sizeBytes": artifact.tree.size_bytes, "lastUsedTime": moment}
        return entry

    def wait_for_pins(self, node: str, *artifacts: Artifact) -> None:
        """Wait until a node's pins are these artifacts' digests, in any order."""
        names = {
            each.digest: f"the digest of {each.namespace}/{each.name}"
            for each in (*self._models, *artifacts)
        }
        self.expect(
            f"spec.pinned of {node}",
            lambda: sorted(names.get(digest, digest) for digest in self.pinned(node)),
            sorted({names[each.digest] for each in artifacts}),
        )

    def wait_for_targets(self, count: int, name: str = "warm", **where: str) -> None:
        """Wait until a prefetch has a status that counts this many targets."""
        status = partial(self.status, name, **where)
        self.world.until(status, f"ModelPrefetch {name} has a status", within_seconds=60)
        self.expect(
            f"desiredNodes of ModelPrefetch {name}", lambda: status().get("desiredNodes", 0), count
        )
        self.world.advance(0)  # Admission may read that status from a cache.

    def pinned(self, node: str) -> list[str]:
        """Return the digests in a node's spec.pinned."""
        found: list[str] = self.world.nodes[node].store().get("spec", {}).get("pinned", [])
        return found

    def used(self, name: str = "grant", namespace: str = NAMESPACE) -> int | None:
        """Return a binding's status.usedBytes, or None if it is absent."""
        amount = self.status(name, "ModelStoreBinding", namespace=namespace).get("usedBytes")
        return None if amount is None else bytes_of(amount)

    def _create(
        self,
        kind: str,
        name: str,
        namespace: str,
        spec: Json,
        labels: Mapping[str, str] | None = None,
    ) -> Json:
        metadata: Json = {"name": name}
        if namespace:
            metadata["namespace"] = namespace
        if labels:
            metadata["labels"] = dict(labels)
        body = {"apiVersion": contract.API, "kind": kind, "metadata": metadata, "spec": spec}
        self._before_step()
        created: Json = self.api.create(body)
        step = f"{kind} {name} was created"
        for field in ("placement", "nodeSelector"):
            if spec.get(field):
                step += f" with the {field} {spec[field]}"
        self.did(step)
        return created

    def define(self, kind: str, scope: str = "Namespaced") -> None:
        """Create a schemaless CRD for a kind of gpustack-operator, unless the cluster has one."""
        plural = f"{kind.lower()}s"
        name = f"{plural}.{contract.GROUP}"
        version = {
            "name": "v1alpha1",
            "served": True,
            "storage": True,
            "schema": {
                "openAPIV3Schema": {
                    "type": "object",
                    "x-kubernetes-preserve-unknown-fields": True,
                }
            },
        }
        names = {
            "kind": kind,
            "plural": plural,
            "singular": kind.lower(),
            "listKind": f"{kind}List",
        }
        definition = {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": name},
            "spec": {
                "group": contract.GROUP,
                "scope": scope,
                "names": names,
                "versions": [version],
            },
        }
        self.world.create_if_absent(definition)


def _namespace_of(kind: str, namespace: str) -> str:
    return "" if kind in _CLUSTER_SCOPED else namespace


def in_pool(name: str) -> Json:
    """Return a ModelPrefetch placement that selects the nodes with the label `pool=NAME`."""
    return {"nodeSelector": {"matchLabels": {"pool": name}}}


def node_of(pod: Mapping[str, Any]) -> str:
    """Return the node that a Pod is for: by name, or by required affinity on metadata.name."""
    spec = pod["spec"]
    if spec.get("nodeName"):
        return str(spec["nodeName"])
    affinity = spec.get("affinity", {}).get("nodeAffinity", {})
    required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {})
    named = []
    for term in required.get("nodeSelectorTerms", []):
        for field in term.get("matchFields", []):
            if field["key"] == "metadata.name" and field["operator"] == "In":
                named += field["values"]
    if len(named) != 1:
        return ""
    return str(named[0])


def bytes_of(quantity: str | int) -> int:
    """Parse a quantity, such as 20000, 20k, 2e4 or 1.5Ki."""
    text = str(quantity)
    for power, letter in enumerate("kMGT", 1):
        for suffix, base in ((f"{letter.upper()}i", 1024), (letter, 1000)):
            if text.endswith(suffix):
                return int(Decimal(text.removesuffix(suffix)) * base**power)
    return int(Decimal(text))


def registered(worlds: Worlds, nodes: tuple[str, ...]) -> PrefetchWorld:
    """Build a world with a worker and nodes that list the driver but run no plugin."""
    warming = PrefetchWorld(worlds(nodes=nodes, worker=True, plugins=False))
    for node in nodes:
        warming.register(node)
    return warming
