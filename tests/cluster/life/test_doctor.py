"""An operator makes a mistake, `doctor` names it, and the commands that it prints mend it."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import DRIVER_NAME, GROUP
from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster, resolved
from tests.cluster.conftest import ROOT
from tests.cluster.pods import hashes, named_pod, plain_pod
from tests.cluster.waiting import eventually

READ = "sha256sum /model/config.json"
PROGRAMS = Path(sys.executable).parent


class Operator:
    """Runs doctor and its advice as an operator would, in a terminal of 100 columns."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster, self.folder = cluster, folder
        (folder / "chart").symlink_to(ROOT / "chart")
        values = cluster.helm("get", "values", RELEASE, "-n", NAMESPACE, "-o", "yaml")
        (folder / "values.yaml").write_text(values)

    def shell(self, script: str) -> subprocess.CompletedProcess[str]:
        variables = self.cluster.config.environment() | {"COLUMNS": "100"}
        variables["PATH"] = f"{PROGRAMS}:{variables['PATH']}"
        variables["KUBECONFIG"] = str(self.cluster.config.kubeconfig)
        command = ["/bin/sh", "-ec", script]
        return subprocess.run(  # noqa: S603
            command, cwd=self.folder, env=variables, capture_output=True, text=True, check=False
        )

    def run(self, script: str) -> str:
        done = self.shell(script)
        assert done.returncode == 0, f"{script}\n{done.stderr}"
        return done.stdout

    def complaints(self) -> list[str]:
        """Run `doctor`, and return the text of each PROBLEM and WARNING that it prints."""
        text = self.shell("gpustack-delivery doctor").stdout
        assert "ok      API server" in text
        commands = (" " * 10, " " * 8 + "kubectl ")  # how suggested commands begin
        prose = [line for line in text.splitlines() if not line.startswith(commands)]
        assert all(len(line) <= 100 or len(line.split()) <= 2 for line in prose), text
        return re.findall(r"(?m)^(?:PROBLEM|WARNING) .*\n(?: .*\n)*", text)

    def told(self, *patterns: str) -> list[str]:
        """Wait until one run of `doctor` has a finding for each pattern; return those findings."""

        def poll() -> list[str] | None:
            said = {" ".join(one.split()): one for one in self.complaints()}
            found = [next((said[k] for k in said if re.search(one, k)), "") for one in patterns]
            return found if all(found) else None

        return eventually(poll, f"doctor says {patterns}", lambda: "".join(self.complaints()))

    def follow(self, complaint: str) -> None:
        """Run the commands that a finding recommends, in a shell."""
        commands = "".join(re.findall(r"(?m)^ {10}.*\n", complaint))
        assert commands, complaint
        self.run(commands)

    def until_healthy(self) -> None:
        eventually(
            lambda: not any(one.startswith("PROBLEM") for one in self.complaints()),
            "doctor finds no problem",
            lambda: "".join(self.complaints()),
        )


@pytest.fixture
def operator(cluster: Cluster, tmp_path: Path) -> Operator:
    return Operator(cluster, tmp_path)


@pytest.fixture
def team(cluster: Cluster) -> Iterator[str]:
    """A namespace with the artifact `model`."""
    namespace = cluster.namespace("doctor")
    resolved(cluster, namespace, "model", "demo/model")
    yield namespace
    cluster.kubectl("delete", "namespace", namespace, "--wait=false")


def with_volume(name: str, team: str, source: dict) -> dict:
    pod = named_pod(name, team, "model", "node-1", READ)
    pod["spec"]["volumes"] = [{"name": "model", **source}]
    return pod


def test_doctor_explains_each_pod_that_lacks_its_model(
    cluster: Cluster, operator: Operator, team: str
) -> None:
    size = {"storage": "1Gi"}
    common = {"accessModes": ["ReadOnlyMany"], "storageClassName": ""}
    source = {"driver": DRIVER_NAME, "volumeAttributes": {"artifactName": "model"}}
    volume = common | {"capacity": size, "csi": source | {"volumeHandle": "x"}}
    claim = common | {"volumeName": team, "resources": {"requests": size}}
    picky, needy = (named_pod(name, team, "model") for name in ("picky", "needy"))
    picky["spec"]["nodeSelector"] = {"gpu": "none-such"}
    needy["spec"]["volumes"].append({"name": "more", "configMap": {"name": "forgotten"}})
    needy["spec"]["containers"][0]["volumeMounts"].append({"name": "more", "mountPath": "/more"})
    early = with_volume("early", team, {"persistentVolumeClaim": {"claimName": "model-artifact.x"}})
    labels = {"app": "early"}
    template = {"metadata": {"labels": labels}, "spec": early["spec"]}
    here = {"apiVersion": "v1", "metadata": {"name": team, "namespace": team}}
    cluster.apply(
        {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": team},
            "spec": volume,
        },
        here | {"kind": "PersistentVolumeClaim", "spec": claim},
        with_volume("static", team, {"persistentVolumeClaim": {"claimName": team}}),
        with_volume("typo", team, {"csi": source | {"driver": "model.csi.gpustack.io"}}),
        picky,
        needy,
        plain_pod("stranger", team, "no-such-node"),
        early
        | {"apiVersion": "apps/v1", "kind": "Deployment"}
        | {"spec": {"selector": {"matchLabels": labels}, "template": template}},
    )
    static, *_ = operator.told(
        r"/static\).* only inline volumes",
        r"/typo\).* names the driver model.csi.gpustack.io",
        r"/picky\).* didn't match Pod's node affinity",
        r'/needy\).* configmap "forgotten" not found',
        r"ReplicaSet \S+/early-.* there is no ModelArtifact x",
    )
    assert "stranger" not in "".join(operator.complaints())
    listed = json.loads(operator.run(f"gpustack-delivery models -n {team} -o json"))
    assert {pod["name"] for pod in listed[0]["pods"]} == {"static", "typo", "picky", "needy"}
    assert "only inline" in operator.shell(f"gpustack-delivery wait -n {team} pod/static").stderr
    waited = operator.shell(f"gpustack-delivery wait -n {team} -l app=early --timeout 0s")
    assert "there is no ModelArtifact x" in waited.stderr

    (advised,) = re.findall(r"model-artifact\.\w+", static)
    cluster.apply(with_volume("mended", team, {"persistentVolumeClaim": {"claimName": advised}}))
    assert hashes(cluster, "mended", team)
    cluster.kubectl("delete", "persistentvolume", team, "--wait=false")


def test_doctor_names_only_the_pod_that_mounts_the_damaged_copy(
    cluster: Cluster, operator: Operator, team: str
) -> None:
    cluster.apply(named_pod("old", team, "model", "node-2", READ))
    hashes(cluster, "old", team)
    plugins = "-l app.kubernetes.io/component=model-manager --field-selector spec.nodeName=node-2"
    plugin = operator.run(f"kubectl get pod -n {NAMESPACE} {plugins} -o name").strip()
    inside = f"kubectl exec -n {NAMESPACE} {plugin} -c main --"
    digest = cluster.get("mart", "model", team)["status"]["resolved"]["manifestDigest"]
    file = f"/var/lib/gpustack/models/published/{digest[7:]}/tree/config.json"
    operator.run(f"{inside} sh -c 'printf X | dd of={file} conv=notrunc'")
    operator.shell(f"{inside} gpustack-delivery verify")
    cluster.apply(named_pod("new", team, "model", "node-2", READ))
    hashes(cluster, "new", team)
    # The command appears only once the node has reported the repair.
    (complaint,) = operator.told(f"PROBLEM Pods: .*{team}/old on node-2.* damaged.* delete pod")
    assert f"{team}/new" not in complaint
    on_node = operator.shell(f"{inside} gpustack-delivery doctor").stdout
    assert f"{team}/old" in on_node
    assert re.search(r"disk speed: the cache's disk writes [0-9.]+ .iB/s", on_node)
    # It deletes one Pod at a time, and other tests may have left Pods with this model here.
    while deleting := [one for one in operator.complaints() if "kubectl delete pod" in one]:
        operator.follow(deleting[0])
    operator.until_healthy()


def test_doctor_reports_missing_changed_and_terminating_objects(operator: Operator) -> None:
    assert not [one for one in operator.complaints() if " objects: " in one]
    held = """-p '{"metadata":{"finalizers":["example.com/backup"]}}'"""
    operator.run(f"""
        kubectl delete -n {NAMESPACE} pdb/{RELEASE}-worker clusterrole/{RELEASE}-view
        kubectl delete mutatingwebhookconfiguration zz-{RELEASE}-pods
        kubectl patch -n {NAMESPACE} service {RELEASE}-worker -p '{{"spec":{{"selector":{{"app.kubernetes.io/component":"x"}}}}}}'
        kubectl patch csidriver {DRIVER_NAME} {held}
        kubectl delete csidriver {DRIVER_NAME} --wait=false
    """)  # noqa: E501
    ending, _, changed = operator.told(
        rf"being deleted.* CSIDriver {DRIVER_NAME} \(example.com/backup\)",
        rf"absent: PodDisruptionBudget .*{RELEASE}-view.* zz-{RELEASE}-pods",
        rf"changed .* Service {RELEASE}-worker \(spec.selector",
    )
    assert changed.endswith(ending.splitlines()[-1] + "\n")
    operator.follow(ending)
    operator.until_healthy()
    assert not [one for one in operator.complaints() if " objects: " in one]


def test_doctor_guides_the_recovery_of_a_worker_scaled_to_zero(operator: Operator) -> None:
    operator.run(f"kubectl scale deployment -n {NAMESPACE} {RELEASE}-worker --replicas=0")
    scaled, blocked = operator.told("worker: it has no replicas", "blocks namespace deletion")
    operator.follow(blocked)
    operator.follow(scaled)
    operator.follow(*operator.told("absent: APIService"))
    operator.until_healthy()


def test_doctor_reports_a_policy_that_refuses_the_workers_writes(
    cluster: Cluster, operator: Operator, team: str
) -> None:
    kind = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": team}}
    rule = {"apiGroups": [GROUP], "apiVersions": ["*"], "operations": ["UPDATE"]}
    policy = {
        "matchConstraints": {"resourceRules": [rule | {"resources": ["modelartifacts/status"]}]},
        "validations": [{"expression": "object.metadata.name != 'frozen'", "message": "a freeze"}],
    }
    binding = {"policyName": team, "validationActions": ["Deny"]}
    cluster.apply(
        kind | {"kind": "ValidatingAdmissionPolicy", "spec": policy},
        kind | {"kind": "ValidatingAdmissionPolicyBinding", "spec": binding},
    )
    operator.complaints()  # takes long enough for the policy to come into force
    artifact = cluster.get(f"modelartifacts.v1alpha1.{GROUP}", "model", team)
    cluster.apply(artifact | {"metadata": {"name": "frozen", "namespace": team}, "status": {}})
    operator.follow(
        *operator.told(f"controllers: artifacts keeps failing for {team}/frozen.* a freeze")
    )
    cluster.kubectl("delete", "validatingadmissionpolicy,validatingadmissionpolicybinding", team)


def test_doctor_guides_the_recovery_of_a_crd_that_is_being_deleted(
    cluster: Cluster, operator: Operator, team: str
) -> None:
    name = f"modelartifacts.v1alpha1.{GROUP}"
    held = """'{"metadata":{"finalizers":["example.com/backup"]}}'"""
    cluster.apply(named_pod("running", team, "model", "node-1", READ))
    hashes(cluster, "running", team)
    operator.run(f"""
        kubectl patch {name} model -n {team} --type=merge -p {held}
        kubectl delete crd modelartifacts.{GROUP} --wait=false
    """)
    cluster.apply(named_pod("waiting", team, "later", "node-1", READ))
    complaint, _ = operator.told(f"CRD .* is being deleted.* {team}/model", "/waiting")
    assert "administrator" not in "".join(operator.complaints())
    operator.follow(complaint)
    eventually(lambda: not any(" webhooks: " in one for one in operator.complaints()), "webhooks")
    resolved(cluster, team, "later", "demo/model")
    assert hashes(cluster, "waiting", team)

    # The CRD took every artifact with it, also those of the Pods that other tests have left.
    operator.told("PROBLEM Pods: .* would not survive an eviction.* there is no")
    operator.run(f"kubectl delete pods -A --field-selector metadata.namespace!={NAMESPACE}")
    operator.until_healthy()


def test_doctor_guides_the_recovery_of_the_deleted_release_namespace(
    cluster: Cluster, operator: Operator
) -> None:
    cluster.kubectl("delete", "namespace", NAMESPACE, "--wait=false")
    (complaint,) = operator.told(f"namespace: {NAMESPACE} is being deleted")
    assert "".join(operator.complaints()).count("helm ") == 1
    operator.follow(complaint)
    operator.told("Settings: .* has vanished")
    operator.run(f"kubectl rollout status -n {NAMESPACE} deployment/{RELEASE}-worker")
    operator.follow(*operator.told("Settings: .* has vanished"))
    operator.until_healthy()
