"""Core kinds with their own strategy, except Pods and Events."""

import base64
import hashlib
import ipaddress
from collections.abc import Iterator

from emulator.contracts import Json, copied
from emulator.errors import Cause, forbidden, invalid_value, not_emulated, required
from emulator.kinds.builtin import Builtin, immutable_data
from emulator.kinds.kind import AdmissionContext
from emulator.patches.builtin import EMPTY

_UNDELETABLE = frozenset(("default", "kube-system", "kube-public"))
_SERVICE_NETWORK = ipaddress.ip_network("10.96.0.0/12")


class Namespaces(Builtin):
    """The Namespace kind. A deleted one stays until its controller clears spec.finalizers."""

    marks_grace = False

    def prepare_for_create(self, object_: Json) -> None:
        super().prepare_for_create(object_)
        object_["spec"] = {"finalizers": ["kubernetes"]}
        object_["status"] = {"phase": "Active"}

    def set_defaults(self, object_: Json) -> None:
        """Set the name label and ensure spec and status."""
        super().set_defaults(object_)
        name = object_["metadata"].get("name")
        if name:
            object_["metadata"].setdefault("labels", {})["kubernetes.io/metadata.name"] = name
        object_.setdefault("spec", {})
        object_.setdefault("status", {})

    def prepare_for_update(self, object_: Json, old: Json, subresource: str) -> None:
        """Let only /finalize write the finalizers in spec."""
        if subresource == "finalize":
            object_["status"] = old.get("status", {})
            return
        super().prepare_for_update(object_, old, subresource)
        object_["spec"] = old["spec"]

    def prepare_for_delete(self, object_: Json, now: str) -> bool:
        """Set the phase to Terminating; return whether spec.finalizers delay the removal.

        Raises ApiError 403 for default, kube-system and kube-public.
        """
        name = object_["metadata"]["name"]
        if name in _UNDELETABLE:
            raise forbidden(self.resource, name, "this namespace may not be deleted")
        object_["status"] = {**object_.get("status", {}), "phase": "Terminating"}
        return bool(object_["spec"].get("finalizers"))

    def can_be_removed(self, object_: Json) -> bool:
        """Return whether both metadata.finalizers and spec.finalizers are empty."""
        return super().can_be_removed(object_) and not object_["spec"].get("finalizers")


class ResourceQuotas(Builtin):
    """The ResourceQuota kind. Usage is not tracked, so quotas with limits are refused."""

    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        """Raise ApiError 501 if the quota sets spec.hard, which is not emulated."""
        if object_.get("spec", {}).get("hard"):
            raise not_emulated("the limits of a ResourceQuota")
        yield from super().validate_fields(object_, old, subresource)


class Nodes(Builtin):
    """The Node kind. Unlike other kinds, it keeps the status that it is created with."""

    def prepare_for_create(self, object_: Json) -> None:
        """Leave the status as given."""

    def set_defaults(self, object_: Json) -> None:
        super().set_defaults(object_)
        object_.setdefault("spec", {})
        status = object_.setdefault("status", {})
        for part, empty in EMPTY["Node"]["status"].items():
            status[part] = {**copied(empty), **status.get(part, {})}
        for condition in status.get("conditions", []):
            for moment in ("lastHeartbeatTime", "lastTransitionTime"):
                condition.setdefault(moment, None)

    def admit(self, object_: Json, given: AdmissionContext) -> None:
        """Add the not-ready taint to a new node."""
        taints = object_["spec"].setdefault("taints", [])
        key = "node.kubernetes.io/not-ready"
        if not any(taint.get("key") == key for taint in taints):
            taints.append({"key": key, "effect": "NoSchedule"})


class ConfigMaps(Builtin):
    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        return immutable_data(object_, old, encoded="binaryData")


class Secrets(Builtin):
    """The Secret kind, which merges stringData into data on every write."""

    def set_defaults(self, object_: Json) -> None:
        super().set_defaults(object_)
        for key, value in object_.pop("stringData", {}).items():
            object_.setdefault("data", {})[key] = base64.b64encode(value.encode()).decode()

    def validate_fields(self, object_: Json, old: Json | None, subresource: str) -> Iterator[Cause]:
        yield from immutable_data(object_, old, encoded="data")
        if old is not None and old.get("type") != object_.get("type"):
            yield invalid_value("type", object_.get("type", ""), "field is immutable")
        wanted = {
            "kubernetes.io/tls": ("tls.crt", "tls.key"),
            "kubernetes.io/dockerconfigjson": (".dockerconfigjson",),
        }
        for key in wanted.get(object_.get("type", ""), ()):
            if key not in object_.get("data", {}):
                yield required(f"data[{key}]")


class Services(Builtin):
    """The Service kind. The default cluster IP is a hash of the namespace and name."""

    def prepare_for_create(self, object_: Json) -> None:
        super().prepare_for_create(object_)
        spec = object_.setdefault("spec", {})
        if spec.get("type") == "ExternalName":
            return
        if not spec.get("clusterIP"):
            metadata = object_["metadata"]
            seed = f"{metadata.get('namespace')}/{metadata.get('name')}".encode()
            offset = int.from_bytes(hashlib.sha256(seed).digest()[:4]) % (
                _SERVICE_NETWORK.num_addresses - 512
            )
            spec["clusterIP"] = str(_SERVICE_NETWORK[256 + offset])
        spec.setdefault("clusterIPs", [spec["clusterIP"]])
        spec.setdefault("ipFamilies", ["IPv4"])
        spec.setdefault("ipFamilyPolicy", "SingleStack")

    def prepare_for_update(self, object_: Json, old: Json, subresource: str) -> None:
        """Keep the cluster IPs and IP families that the update leaves out."""
        super().prepare_for_update(object_, old, subresource)
        for part in ("clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"):
            if part in old["spec"]:
                object_["spec"].setdefault(part, old["spec"][part])
