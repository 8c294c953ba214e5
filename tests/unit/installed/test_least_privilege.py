"""chart/values-least-privilege.yaml delivers models with the permissions in the manual."""

from tests.chart.charts import LEAST_PRIVILEGE, ours
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.fakes import secret_data
from tests.unit.installed.installation import API, FILES, NAMESPACE, installed

RBAC = "rbac.authorization.k8s.io"


def test_the_cluster_wide_permissions_are_exactly_the_expected_ones():
    """The least-privilege ClusterRoles grant only the listed rights on built-in resources.

    A new permission must also be added to docs/security.md.
    """
    roles = [one for one in ours(LEAST_PRIVILEGE).values() if one["kind"] == "ClusterRole"]
    reading = {"get": "read", "list": "read", "watch": "read"}
    granted = {
        f"{reading.get(verb, verb)} {resource}"
        for role in roles
        for rule in role["rules"]
        if not any(group.endswith("gpustack.ai") for group in rule["apiGroups"])
        for resource in rule["resources"]
        for verb in rule["verbs"]
    }
    assert granted == {
        *("read nodes", "read nodes/configz", "read csinodes", "read csidrivers", "read pods"),
        *("read persistentvolumeclaims", "create events", "patch events", "create tokenreviews"),
        *("read roles", "read clusterroles", "read rolebindings"),
        "read namespaces",
        *("read mutatingwebhookconfigurations", "patch mutatingwebhookconfigurations"),
        *("read validatingwebhookconfigurations", "patch validatingwebhookconfigurations"),
    }


def test_a_public_model_mounts_and_a_private_one_once_its_secret_is_granted(capsys):
    with installed(LEAST_PRIVILEGE) as one:
        client = one.cluster.client

        def create(api, kind, **fields):
            metadata = {"name": "private", "namespace": "team-a"}
            client.create({"apiVersion": api, "kind": kind, "metadata": metadata, **fields})

        one.embedded.start_plugin(one.cluster.add_node("node-a"))
        one.artifact("public", "team-a")
        one.resolved("public", "team-a")
        assert one.mounted("first", "public", "team-a") == FILES
        assert not any(run_doctor(one.cluster, capsys).values())

        source = {"repository": "acme/tiny", "secretRef": {"name": "private"}}
        create(API, "ModelArtifact", spec={"source": {"huggingFace": source}})

        def status():
            return str(
                client.get(API, "ModelArtifact", "private", namespace="team-a").get("status")
            )

        one.until(lambda: "cannot be read" in status(), "the refusal")
        rule = {"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}
        create(f"{RBAC}/v1", "Role", rules=[rule | {"resourceNames": ["private"]}])
        worker = {"kind": "ServiceAccount", "name": "gpustack-delivery-worker"}
        role = {"apiGroup": RBAC, "kind": "Role", "name": "private"}
        create(
            f"{RBAC}/v1", "RoleBinding", roleRef=role, subjects=[worker | {"namespace": NAMESPACE}]
        )
        one.until(lambda: "does not exist" in status(), "the grant is noticed", 30)
        one.hub.add_token("hf_token", "ada")
        create("v1", "Secret", data=secret_data({"token": "hf_token"}))
        one.until(lambda: "manifestDigest" in status(), "it resolves", 30)
        assert one.mounted("second", "private", "team-a") == FILES
