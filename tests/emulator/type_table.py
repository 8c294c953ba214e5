"""Generates `emulator/kinds/types.json` from Kubernetes' schema and the official client's models.

Every field of the schema is in the table. The models add the names of the classes, which fields
are required, and the fields of a newer version.

Run `python -m tests.emulator.type_table` to update it.
"""

import json
import re
from pathlib import Path

from kubernetes.client import models

from emulator.k8s_wire import schema

TABLE = Path(__file__).parents[2] / "emulator" / "kinds" / "types.json"

# What is served, by apiVersion; the client's class names carry the version in CamelCase.
ROOTS = {
    "v1": (
        "Binding ConfigMap Endpoints Event=CoreV1Event Namespace Node PersistentVolume "
        "PersistentVolumeClaim Pod ResourceQuota Secret Service ServiceAccount"
    ),
    "apps/v1": "ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet",
    "batch/v1": "CronJob Job",
    "autoscaling/v1": "Scale",
    "storage.k8s.io/v1": "CSIDriver CSINode StorageClass VolumeAttachment",
    "coordination.k8s.io/v1": "Lease",
    "rbac.authorization.k8s.io/v1": "ClusterRole ClusterRoleBinding Role RoleBinding",
    "apiextensions.k8s.io/v1": "CustomResourceDefinition",
    "apiregistration.k8s.io/v1": "APIService",
    "admissionregistration.k8s.io/v1": (
        "MutatingWebhookConfiguration ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding"
        " ValidatingWebhookConfiguration"
    ),
    "scheduling.k8s.io/v1": "PriorityClass",
    "discovery.k8s.io/v1": "EndpointSlice",
    "policy/v1": "PodDisruptionBudget",
    "networking.k8s.io/v1": "NetworkPolicy",
    "node.k8s.io/v1": "RuntimeClass",
    "events.k8s.io/v1": "Event=EventsV1Event",
    "authentication.k8s.io/v1": "SelfSubjectReview TokenRequest=AuthenticationV1TokenRequest "
    "TokenReview",
    "authorization.k8s.io/v1": (
        "LocalSubjectAccessReview SelfSubjectAccessReview SelfSubjectRulesReview "
        "SubjectAccessReview"
    ),
}

GO_TYPES = {
    "apiextensions.v1.JSONSchemaProps": "any",  # `definitions` checks a CRD's schema.
    "bool": "bool",
    "bytes": "bytes",
    "int32": "int",
    "int64": "int",
    "meta.v1.MicroTime": "micro",
    "meta.v1.Time": "time",
    "resource.Quantity": "quantity",
    "string": "str",
}
"""Maps the scalar Go types of Kubernetes' schema to their names in `types.json`."""

SIMPLE = {
    "str": "str",
    "int": "int",
    "bool": "bool",
    "float": "float",
    "datetime": "time",
    "object": "any",
}


def type_name(text: str) -> str:
    """Convert a type of the Python client to a scalar name, `list:T`, `map:T` or a class name."""
    if text in ("bytes", "bytearray"):
        return "bytes"
    if found := re.fullmatch(r"(?:list\[|List\[)(.*)\]", text):
        return "list:" + type_name(found[1])
    if found := re.fullmatch(r"(?:dict\(|Dict\[)str, (.*?)[\)\]]", text):
        return "map:" + type_name(found[1])
    return SIMPLE.get(text, text)


def go_fields(message: str | None) -> dict[str, str]:
    """Map a protobuf message's JSON field names to their types. None gives an empty dict."""
    found: dict[str, str] = {}
    for field in schema.fields(message).values() if message else ():
        found |= go_fields(field.type) if field.form == "inline" else {field.name: field.type}
    return found


def class_fields(name: str, in_go: dict[str, str]) -> dict[str, str]:
    """Map a Python client model's JSON field names to types, preferring Go's more precise ones."""
    model = getattr(models, name)
    names = model.attribute_map
    fields = {names[attribute]: type_name(text) for attribute, text in model.openapi_types.items()}
    for field, go_type in in_go.items():
        family, colon, element = go_type.rpartition(":")
        if element in GO_TYPES:
            fields[field] = family + colon + GO_TYPES[element]
        elif field not in fields:
            raise LookupError(f"{name} has no {field}: use a client of the schema's version")
    for attribute, declared in model.model_fields.items():
        if declared.is_required():
            fields[names[attribute]] += "!"
    return dict(sorted(fields.items()))


def build() -> dict[str, dict[str, object]]:
    """Build `types.json`: each kind's class, and each class's field types ("!" if required)."""
    kinds: dict[str, object] = {}
    waiting: list[tuple[str, str | None]] = []
    for api_version, names in ROOTS.items():
        for entry in names.split():
            kind, _, class_ = entry.partition("=")
            kinds[f"{api_version}/{kind}"] = name = class_ or f"V1{kind}"
            waiting.append((name, schema.message_of(api_version, kind)))
    types: dict[str, object] = {}
    while waiting:
        name, message = waiting.pop()
        if name in types and not message:  # A newer field can lead to a class that Go has too.
            continue
        in_go = go_fields(message)
        types[name] = fields = class_fields(name, in_go)
        for field, type_ in fields.items():
            element = type_.rstrip("!").rpartition(":")[2]
            if element[0].isupper():
                waiting.append((element, in_go.get(field, "").rpartition(":")[2]))
    return {"kinds": kinds, "types": dict(sorted(types.items()))}


def rendered() -> str:
    """Format the table for `types.json`, with one class per line."""
    table = build()
    lines = [f"{json.dumps(name)}: {json.dumps(fields)}" for name, fields in table["types"].items()]
    kinds = json.dumps(table["kinds"])
    return '{\n"kinds": ' + kinds + ',\n"types": {\n' + ",\n".join(lines) + "\n}\n}\n"


if __name__ == "__main__":
    TABLE.write_text(rendered(), encoding="utf-8")
