"""Tests the cases of defaulting and validation that no recording of a real server covers."""

import base64
import json
from typing import Any

import pytest

from emulator.client import Client
from emulator.contracts import Json
from emulator.errors import ApiError
from emulator.kinds.jsonpath import JsonPath
from tests.emulator.servers import DEFINITIONS, definition, session
from tests.emulator.type_table import TABLE, rendered

TOKEN_MOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"


def pod(name: str, **spec: Any) -> Json:
    """Return a Pod of one container."""
    spec.setdefault("containers", [{"name": "c", "image": "i:1"}])
    metadata = {"name": name, "namespace": "default"}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def refusal(client: Client, body: Json) -> ApiError:
    """Try to create an invalid object, and return the error."""
    with pytest.raises(ApiError) as refused:
        client.create(body)
    return refused.value


def causes(error: ApiError) -> dict[str, str]:
    """Assert that an error is a 422, and return its message for each invalid field."""
    assert error.code == 422, error.status
    return {one["field"]: one["message"] for one in error.status["details"]["causes"]}


def test_the_zero_values_that_go_sends_get_their_defaults(client: Client) -> None:
    """A field sent as 0, "" or {} gets its default, because Go clients cannot always omit it."""

    def created(api_version: str, kind: str, **content: Any) -> Json:
        metadata = {"name": "zeros", "namespace": "default"}
        return client.create(
            {"apiVersion": api_version, "kind": kind, "metadata": metadata, **content}
        )

    service = created("v1", "Service", spec={"ports": [{"port": 443, "targetPort": 0}]})
    assert service["spec"]["ports"][0]["targetPort"] == 443
    stateful = created("apps/v1", "StatefulSet", spec={"updateStrategy": {}})
    assert stateful["spec"]["updateStrategy"]["type"] == "RollingUpdate"
    role = {"apiGroup": "", "kind": "Role", "name": "a"}
    binding = created("rbac.authorization.k8s.io/v1", "RoleBinding", roleRef=role)
    assert binding["roleRef"]["apiGroup"] == "rbac.authorization.k8s.io"


def test_a_null_in_a_map_is_a_zero_value(client: Client) -> None:
    """A null map value is accepted, because Go encodes nil bytes and the zero time as null."""
    metadata = {"name": "nulls", "namespace": "default"}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"a": None}}
    assert client.create(secret)["data"] == {"a": ""}
    budget = {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata}
    status = {"disruptedPods": {"a": None}}
    changed = client.create(budget) | {"status": status}
    assert client.update(changed, subresource="status")["status"] == status


def test_a_pod_inherits_from_its_service_account(client: Client) -> None:
    """A Pod inherits its ServiceAccount's pull secrets and automountServiceAccountToken."""
    account = {
        "apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": "quiet", "namespace": "default"},
        "imagePullSecrets": [{"name": "registry"}], "automountServiceAccountToken": False,
    }  # fmt: skip
    client.create(account)
    spec = client.create(pod("quiet", serviceAccountName="quiet"))["spec"]
    assert spec["imagePullSecrets"] == [{"name": "registry"}]
    assert "volumes" not in spec
    loud = client.create(pod("loud", serviceAccountName="quiet", automountServiceAccountToken=True))
    mounts = loud["spec"]["containers"][0]["volumeMounts"]
    assert [mount["mountPath"] for mount in mounts] == [TOKEN_MOUNT]


def test_an_explicit_token_mount_is_kept(client: Client) -> None:
    containers = [
        {"name": "c", "image": "i:1", "volumeMounts": [{"name": "v", "mountPath": TOKEN_MOUNT}]}
    ]
    spec = client.create(pod("own", containers=containers, volumes=[{"name": "v"}]))["spec"]
    assert spec["volumes"] == [{"name": "v", "emptyDir": {}}]


def test_priority_comes_from_its_class(client: Client) -> None:
    """A Pod gets the value of its PriorityClass, and is rejected if the class does not exist."""
    made = client.create(pod("critical", priorityClassName="system-node-critical"))
    assert made["spec"]["priority"] == 2_000_001_000
    error = refusal(client, pod("unknown", priorityClassName="none"))
    assert error.code == 403
    assert error.message == 'pods "unknown" is forbidden: no PriorityClass with name none was found'


def test_all_pod_errors_are_reported(client: Client) -> None:
    """All validation errors of a Pod are reported with their fields."""
    containers = [
        {"name": "c", "volumeMounts": [{"name": "none", "mountPath": "/m"}]},
        {"name": "c", "image": "i:1"},
    ]
    volumes = [{"name": "v", "csi": {"driver": ""}}, {"name": "v", "emptyDir": {}}]
    wrong = causes(refusal(client, pod("wrong", containers=containers, volumes=volumes)))
    assert wrong == {
        "spec.volumes[0].csi.driver": "Required value",
        "spec.volumes[1].name": 'Duplicate value: "v"',
        "spec.containers[0].image": "Required value",
        "spec.containers[0].volumeMounts[0].name": 'Not found: "none"',
        "spec.containers[1].name": 'Duplicate value: "c"',
    }


def test_a_pods_image_may_change_and_tolerations_may_be_added_but_not_removed(
    client: Client,
) -> None:
    made = client.create(pod("changing"))
    made["spec"]["containers"][0]["image"] = "i:2"
    made["spec"]["tolerations"].append({"key": "k", "operator": "Exists"})
    made = client.update(made)
    assert made["metadata"]["generation"] == 2
    made["spec"]["tolerations"] = []
    with pytest.raises(ApiError, match="existing toleration can not be modified"):
        client.update(made)


def test_numbers_become_quantities(client: Client) -> None:
    """A number is converted to a quantity; an invalid quantity is rejected."""
    containers = [{"name": "c", "image": "i:1", "resources": {"limits": {"cpu": 2}}}]
    made = client.create(pod("numbers", containers=containers))
    assert made["spec"]["containers"][0]["resources"]["limits"] == {"cpu": "2"}
    containers[0]["resources"] = {"limits": {"cpu": "much"}}
    error = refusal(client, pod("much", containers=containers))
    assert error.code == 400
    assert "quantities must match the regular expression" in error.message


def test_a_service_keeps_its_address(client: Client) -> None:
    """An update keeps a Service's cluster IP, and a headless one has none."""
    body: Json = {
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "s", "namespace": "default"},
        "spec": {"ports": [{"port": 80}]},
    }  # fmt: skip
    address = client.create(body)["spec"]["clusterIP"]
    assert client.update(body)["spec"]["clusterIP"] == address
    headless = {**body, "metadata": {"name": "h", "namespace": "default"}}
    headless["spec"] = {"clusterIP": "None", "ports": [{"port": 80}]}
    assert client.create(headless)["spec"]["clusterIPs"] == ["None"]


def broken_crd(**schema: Any) -> Json:
    """Return a CRD with the given schema for its spec."""
    body = definition("odds", "Odd")
    version = body["spec"]["versions"][0]
    version["schema"]["openAPIV3Schema"]["properties"]["spec"] = {"type": "object", **schema}
    return body


@pytest.mark.parametrize(
    ("schema", "message"),
    [
        (
            {"properties": {"a": {"type": "string", "pattern": "("}}},
            "must be a valid regular expression",
        ),
        (
            {"properties": {"a": {"type": "array", "items": {}}}},
            "must not be empty for specified array items",
        ),
    ],
)
def test_an_invalid_crd_schema_is_rejected_with_the_reason(
    client: Client, schema: Json, message: str
) -> None:
    assert message in refusal(client, broken_crd(**schema)).message


@pytest.mark.parametrize(
    ("pattern", "accepted", "refused"),
    [
        ("^(?i)(secret|configmap)$", "ConfigMap", "Pod"),
        ("^a(?i)b$", "aB", "AB"),
        ("^(a(?i)b|c)d$", "Cd", "CD"),
        ("^(?i)a(?-i)b$", "Ab", "AB"),
        (r"^(?i)[(|]\)a$", "|)A", "A"),
        ("^[a-z$]+$", "a$", "a\n"),
        ("^a{,3}$", "a{,3}", "aa"),
        ("(?m)^a$", "a\nb", "ab\n"),
        (r"^a\z", "a", "a\n"),
        (r"^[\w.-]+$", "a-1", "é"),
        ("^[^[:space:][:cntrl:]]+$", "a:[", "a\x7f"),
    ],
)
def test_a_pattern_means_what_it_does_in_go(
    client: Client, pattern: str, accepted: str, refused: str
) -> None:
    """Flags, anchors and classes work as in Go, in a schema and in a CEL rule."""
    rule = {"rule": f"self.matches({json.dumps(pattern)})"}
    properties = {
        "a": {"type": "string", "pattern": pattern},
        "b": {"type": "string", "x-kubernetes-validations": [rule]},
    }
    client.create(broken_crd(properties=properties))
    metadata = {"generateName": "odd-", "namespace": "default"}
    odd = {"apiVersion": "rig.example.io/v1", "kind": "Odd", "metadata": metadata}
    for field in properties:
        client.create({**odd, "spec": {field: accepted}})
        assert f"spec.{field}" in causes(refusal(client, {**odd, "spec": {field: refused}}))


def test_only_a_table_needs_the_json_path_of_a_printer_column() -> None:
    body = broken_crd()
    column = {"name": "X", "type": "string", "jsonPath": ".spec.a[?(@.x>1)]"}
    body["spec"]["versions"][0]["additionalPrinterColumns"] = [column]
    odds = "/apis/rig.example.io/v1/namespaces/t1/odds"
    with session() as opened:
        opened.make("POST", DEFINITIONS, body)
        odd = {"apiVersion": "rig.example.io/v1", "kind": "Odd", "metadata": {"name": "a"}}
        opened.make("POST", odds, odd)
        table = {"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io"}
        response = opened.send("GET", odds, headers=table)
    assert response.status == 501
    assert "JSONPath .spec.a[?(@.x>1)]" in str(response.body)


def test_a_crd_with_a_conversion_webhook_is_served_in_its_storage_version() -> None:
    """Another version gets 501, because its objects would have to be converted."""
    body = definition("twins", "Twin")
    stored = body["spec"]["versions"][0]
    body["spec"]["versions"] = [{**stored, "name": "v1beta1", "storage": False}, stored]
    target = {"service": {"namespace": "default", "name": "converter"}}
    webhook = {"clientConfig": target, "conversionReviewVersions": ["v1"]}
    body["spec"]["conversion"] = {"strategy": "Webhook", "webhook": webhook}
    twins = "/apis/rig.example.io/{}/namespaces/t1/twins"
    with session() as opened:
        opened.make("POST", DEFINITIONS, body)
        twin = {"apiVersion": "rig.example.io/v1", "kind": "Twin", "metadata": {"name": "t"}}
        opened.make("POST", twins.format("v1"), twin)
        response = opened.send("GET", twins.format("v1beta1"))
    assert response.status == 501
    assert "conversion webhooks" in str(response.body)


def test_versions_of_a_crd_are_views_of_one_object(client: Client) -> None:
    """An object written in one version reads in the other, under the other's apiVersion."""
    body = definition("twins", "Twin")
    old = body["spec"]["versions"][0]
    body["spec"]["versions"] = [{**old, "name": "v1beta1", "storage": False}, old]
    client.create(body)
    twin = {"kind": "Twin", "metadata": {"name": "t", "namespace": "default"}, "spec": {"a": 1}}
    client.create({"apiVersion": "rig.example.io/v1beta1", **twin})
    read = client.get("rig.example.io/v1", "Twin", "t", namespace="default")
    assert read["apiVersion"] == "rig.example.io/v1"
    assert read["spec"] == {"a": 1}
    assert (
        client.list("rig.example.io/v1beta1", "Twin")[0]["apiVersion"] == "rig.example.io/v1beta1"
    )
    with client.watch("rig.example.io/v1beta1", "Twin") as watch:
        watch.close()
        assert [object_["apiVersion"] for _, object_ in watch] == ["rig.example.io/v1beta1"]


def test_type_table_is_up_to_date() -> None:
    """`types.json` matches what `python -m tests.emulator.type_table` generates."""
    assert TABLE.read_text("utf-8") == rendered()


@pytest.mark.parametrize(
    ("path", "value"),
    [
        (r".labels.example\.io/zone", "a"),
        (".labels['example.io/zone']", "a"),
        (".items[-1]", 2),
        (".items[*]", 1),
        (".items[2]", None),
    ],
)
def test_a_printer_columns_json_path_selects_its_first_match(path: str, value: object) -> None:
    """Escaped dots, quoted keys, indexes and wildcards select their first match."""
    assert JsonPath(path).first({"labels": {"example.io/zone": "a"}, "items": [1, 2]}) == value


@pytest.mark.parametrize(
    ("kind", "part", "mebibyte"),
    [
        ("Secret", "data", base64.b64encode(bytes(1 << 20)).decode()),
        ("ConfigMap", "binaryData", base64.b64encode(bytes(1 << 20)).decode()),
        ("ConfigMap", "data", "é" * (1 << 19)),
    ],
    ids=["secret", "binary", "text"],
)
def test_the_size_limit_counts_decoded_bytes(
    client: Client, kind: str, part: str, mebibyte: str
) -> None:
    metadata = {"generateName": "large-", "namespace": "default"}
    body = {"apiVersion": "v1", "kind": kind, "metadata": metadata}
    client.create(body | {part: {"a": mebibyte}})
    error = refusal(client, body | {part: {"a": mebibyte, "b": "AA=="}})
    assert "Too long" in error.message


def test_a_pod_can_be_placed_until_its_last_gate_is_removed(client: Client) -> None:
    gated = client.create(pod("p", schedulingGates=[{"name": "quota"}], nodeSelector={"a": "1"}))
    del gated["spec"]["schedulingGates"]
    gated["spec"]["nodeSelector"]["b"] = "2"
    released = client.update(gated)
    released["spec"]["nodeSelector"]["c"] = "3"
    with pytest.raises(ApiError, match="may not change"):
        client.update(released)


def test_a_pod_without_a_gate_cannot_get_one(client: Client) -> None:
    created = client.create(pod("p"))
    created["spec"]["schedulingGates"] = [{"name": "quota"}]
    with pytest.raises(ApiError, match="may not change"):
        client.update(created)
