"""The public API, through the aggregator with the real kubectl, and directly."""

import http.client
import json
import os
import socket
import ssl
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from emulator.certificates import Authority, KeyPair
from emulator.contracts import Json
from emulator.faults import Delay
from gpustack_delivery.worker.public_api import service, watching
from spec_tests.observe import UserClient
from spec_tests.waiting import eventually
from tests.unit.installed.installation import (
    NAMESPACE,
    PUBLIC,
    Installation,
    installed,
    unverified_tls_context,
)

ARTIFACTS = f"/apis/{PUBLIC}/namespaces/team-a/modelartifacts"
WORKER = "gpustack-delivery-worker"
SETTING: Json = {
    "apiVersion": "gpustack.ai/v1",
    "kind": "Setting",
    "metadata": {"name": "model-store-high-watermark", "namespace": NAMESPACE},
}


@pytest.fixture(scope="module")
def installation() -> Iterator[Installation]:
    """An installation whose public API is available."""
    with installed(kubernetes="1.33") as installation:
        yield installation


class Kubectl:
    """Runs the real kubectl as the administrator of the emulated cluster."""

    def __init__(self, installation: Installation, home: Path) -> None:
        self._command = ["kubectl", "--kubeconfig", str(installation.cluster.kubeconfig())]
        self._environment = {"HOME": str(home), "PATH": os.environ["PATH"]}

    def run(self, *words: str, sent: Json | None = None) -> subprocess.CompletedProcess[str]:
        """Run a command with `sent` on stdin."""
        text = json.dumps(sent) if sent else ""
        return subprocess.run(  # noqa: S603 - the test's own command
            [*self._command, *words],
            env=self._environment,
            input=text,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start a long-running command."""
        return subprocess.Popen(  # noqa: S603 - the test's own command
            [*self._command, *words],
            env=self._environment,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __call__(self, *words: str, sent: Json | None = None) -> str:
        """Run a command that succeeds without a warning; return what it prints."""
        done = self.run(*words, sent=sent)
        assert done.returncode == 0
        assert done.stderr == ""
        return done.stdout


@pytest.fixture
def kubectl(installation: Installation, tmp_path: Path) -> Kubectl:
    """Return kubectl as the cluster's admin, with nothing in its cache."""
    found = Kubectl(installation, tmp_path)
    names = [f"apiservice/v1.{group}" for group in ("worker.gpustack.ai", "gpustack.ai")]
    found("wait", *names, "--for=condition=Available", "--timeout=30s")
    return found


def artifact(name: str, **labels: str) -> Json:
    """Return the body of a ModelArtifact in the public API's version, v1."""
    source = {"huggingFace": {"repository": "acme/tiny", "revision": "main"}}
    metadata = {"name": name, "namespace": "team-a", "labels": labels}
    body = {"apiVersion": PUBLIC, "kind": "ModelArtifact", "metadata": metadata}
    return {**body, "spec": {"source": source}}


@pytest.mark.needs("kubectl")
def test_kubectl_explains_the_public_kinds(kubectl: Kubectl) -> None:
    """The default version is v1, and fields have the CRDs' descriptions."""
    text = kubectl("explain", "mart.spec.source")
    assert "VERSION:    v1\n" in text
    assert "Where the files come from; exactly one member must be set." in text
    assert "The stored value." in kubectl("explain", "settings.spec")
    served = json.loads(kubectl("get", "settings", "-n", NAMESPACE, "-o", "json"))["items"][0]
    text = kubectl("explain", "settings.status")
    assert [name for name in (*served["status"], "message") if f"{name}\t<" not in text] == []


@pytest.mark.needs("kubectl")
def test_kubectl_applies_and_patches_without_a_warning(kubectl: Kubectl) -> None:
    for flags in ([], ["--server-side"]):
        name = "applied" + "-".join(flags)
        apply = ["apply", *flags, "-f", "-"]
        kubectl(*apply, sent=artifact(name))
        kubectl(*apply, sent=artifact(name, team="a"))
        kubectl(*apply, "--dry-run=server", sent=artifact(name, team="b"))
        patch = '{"metadata":{"labels":{"x":"y"}}}'
        kubectl("patch", "mart", name, "-n", "team-a", "--type=merge", "-p", patch)
        found = json.loads(kubectl("get", "mart", name, "-n", "team-a", "-o", "json"))
        assert found["apiVersion"] == PUBLIC
        assert found["metadata"]["labels"] == {"team": "a", "x": "y"}


@pytest.mark.needs("kubectl")
def test_kubectl_delete_names_the_pods_that_mount(kubectl: Kubectl) -> None:
    kubectl("apply", "-f", "-", sent=artifact("used"))
    csi = {
        "driver": "model.csi.gpustack.ai",
        "readOnly": True,
        "volumeAttributes": {"artifact": "used"},
    }
    mounts = [{"name": "model", "mountPath": "/model"}]
    spec = {
        "containers": [{"name": "main", "image": "x", "volumeMounts": mounts}],
        "volumes": [{"name": "model", "csi": csi}],
    }
    metadata = {"name": "reader", "namespace": "team-a"}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    kubectl("create", "-f", "-", sent=pod)
    runs = ["--subresource=status", "--type=merge", "-p", '{"status":{"phase":"Running"}}']
    kubectl("patch", "pod", "reader", "-n", "team-a", *runs)
    done = kubectl.run("delete", "mart", "used", "-n", "team-a", "--wait=false")
    assert done.returncode == 0
    assert done.stderr.startswith("Warning: still mounted by reader:")


@pytest.mark.needs("kubectl")
def test_kubectl_validates_what_it_applies(kubectl: Kubectl) -> None:
    """A misspelled field is refused with its path, in an artifact and in a Setting."""
    wrong = artifact("wrong")
    wrong["spec"]["source"]["huggingFace"]["revisoin"] = "main"
    done = kubectl.run("apply", "-f", "-", sent=wrong)
    assert done.returncode == 1
    assert 'unknown field "spec.source.huggingFace.revisoin"' in done.stderr
    setting = {**SETTING, "spec": {"value": "85", "valeu": "84"}}
    done = kubectl.run("apply", "--server-side", "-f", "-", sent=setting)
    assert done.returncode == 1
    assert 'unknown field "spec.valeu"' in done.stderr


@pytest.mark.needs("kubectl")
def test_a_setting_that_names_a_missing_ca_bundle_is_accepted_with_a_warning(
    kubectl: Kubectl,
) -> None:
    """A deployment tool may create the ConfigMap right after the Setting."""
    metadata = SETTING["metadata"] | {"name": "model-artifact-ca-bundle"}
    setting = {**SETTING, "metadata": metadata, "spec": {"value": "nosuch"}}
    done = kubectl.run("apply", "--server-side", "--dry-run=server", "-f", "-", sent=setting)
    assert done.returncode == 0
    assert done.stderr.startswith("Warning: the CA bundle's ConfigMap nosuch does not exist; ")


@pytest.mark.needs("kubectl")
def test_kubectl_applies_and_patches_a_setting(kubectl: Kubectl) -> None:
    kubectl("apply", "--server-side", "-f", "-", sent={**SETTING, "spec": {"value": "86"}})
    named = ["setting", SETTING["metadata"]["name"], "-n", NAMESPACE]
    shown = ["get", *named, "-o", "jsonpath={.spec.value}/{.status.value}"]
    assert kubectl(*shown) == "86/86"
    kubectl("patch", *named, "--type=merge", "-p", '{"spec":{"value":"87"}}')
    assert kubectl(*shown) == "87/87"


@pytest.mark.needs("kubectl")
def test_kubectl_watches_an_idle_kind(
    installation: Installation, kubectl: Kubectl, monkeypatch: pytest.MonkeyPatch
) -> None:
    """kubectl's watch survives repeated read timeouts of the upstream watch."""
    monkeypatch.setattr(watching, "_READ_TIMEOUT_SECONDS", 5)
    worker = f"system:serviceaccount:{NAMESPACE}:gpustack-delivery-worker"
    mine = {"resource": "modelartifacts", "namespace": "team-b", "user": worker}
    rule = installation.cluster.faults.add(Delay(0), verb="watch", **mine)
    late = artifact("late")
    late["metadata"]["namespace"] = "team-b"
    command = ["get", "mart", "-n", "team-b", "--watch-only", "-o", "name"]
    with kubectl.start(*command, "--request-timeout=60s") as watch:
        eventually(lambda: rule.hits >= 4, "the upstream watch is reopened", timeout_seconds=50)
        kubectl("apply", "-f", "-", sent=late)
        assert watch.stdout is not None
        assert watch.stdout.readline() == "modelartifact.worker.gpustack.ai/late\n"
        watch.kill()
    installation.cluster.faults.remove(rule)


def get_directly(
    installation: Installation,
    pair: KeyPair | None,
    headers: Mapping[str, str],
    path: str = ARTIFACTS,
) -> tuple[int, Json]:
    """Send a GET to the worker with the client certificate `pair`; return status and JSON body."""
    host, port = installation.cluster.webhooks.routes[NAMESPACE, "gpustack-delivery-public-api"]
    context = unverified_tls_context()
    if pair is not None:
        pair.present(context)
    connection = http.client.HTTPSConnection(host, port, timeout=20, context=context)
    try:
        connection.request("GET", path, headers=dict(headers))
        response = connection.getresponse()
        body: Json = json.loads(response.read())
        return response.status, body
    finally:
        connection.close()


ADMIN = {"X-Remote-User": "admin", "X-Remote-Group": "system:masters"}


def test_headers_without_the_front_proxys_certificate_are_refused(
    installation: Installation,
) -> None:
    """Identity headers count only on requests from the aggregator."""
    status, body = get_directly(installation, None, ADMIN)
    assert status == 401
    assert body["reason"] == "Unauthorized"
    stranger = Authority("front-proxy-ca").issue("front-proxy-client", client=True)
    with pytest.raises((ssl.SSLError, ConnectionError, http.client.HTTPException)):
        get_directly(installation, stranger, ADMIN)


def test_a_user_may_be_in_thousands_of_groups(installation: Installation) -> None:
    """The aggregator sends one header per group. Other clients keep the small limit on headers."""
    groups = [("X-Remote-Group", f"CN=team-{n},OU=groups,DC=example,DC=com") for n in range(3000)]
    fields = [*groups, *ADMIN.items()]
    assert (
        _status(installation, installation.cluster.front_proxy.pair, "", ARTIFACTS, fields) == 200
    )
    assert _status(installation, None, "", ARTIFACTS, fields) == 431


def test_webhook_callers_are_not_asked_for_a_certificate(installation: Installation) -> None:
    """A client that asks for the webhooks' host name can connect with any certificate.

    The API server may have one of another CA. It gives no access to the public API on the same
    port.
    """
    routes = installation.cluster.webhooks.routes
    assert routes[NAMESPACE, WORKER] == routes[NAMESPACE, "gpustack-delivery-public-api"]
    name = f"{WORKER}.{NAMESPACE}.svc"
    stranger = Authority("admission-ca").issue("kube-apiserver", client=True)
    assert _status(installation, stranger, name, "/readyz", []) == 200
    assert _status(installation, stranger, name, ARTIFACTS, list(ADMIN.items())) == 401


def _status(
    installation: Installation,
    pair: KeyPair | None,
    server_name: str,
    path: str,
    fields: list[tuple[str, str]],
) -> int:
    """Send the worker a GET with a TLS server name and repeatable headers; return the status."""
    context = unverified_tls_context()
    if pair is not None:
        pair.present(context)
    lines = [f"GET {path} HTTP/1.1", "Host: worker", *(": ".join(field) for field in fields)]
    with (
        socket.create_connection(installation.cluster.webhooks.routes[NAMESPACE, WORKER]) as plain,
        context.wrap_socket(plain, server_hostname=server_name or None) as secure,
    ):
        secure.sendall("\r\n".join([*lines, "", ""]).encode())
        return int(secure.recv(12).split()[1])


def test_watches_leave_room_for_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Too many open watches get 429 from the public API, while /livez on its port still answers."""
    monkeypatch.setattr(service, "MAX_OPEN_REQUESTS", 4)
    with installed() as installation, ExitStack() as watches:
        pair = installation.cluster.front_proxy.pair
        context = unverified_tls_context()
        pair.present(context)
        host, port = installation.cluster.webhooks.routes[NAMESPACE, WORKER]
        statuses = []
        for _ in range(5):
            connection = http.client.HTTPSConnection(host, port, timeout=20, context=context)
            watches.callback(connection.close)
            connection.request("GET", f"{ARTIFACTS}?watch=1", headers=ADMIN)
            statuses.append(connection.getresponse().status)
        assert set(statuses) == {200, 429}
        assert _status(installation, None, "", "/livez", []) == 200
        watches.close()
        eventually(lambda: get_directly(installation, pair, ADMIN)[0] == 200)


def test_settings_support_metadata_only_requests(installation: Installation) -> None:
    """Tools that list every kind, such as backups, request PartialObjectMetadata."""
    path = f"/apis/gpustack.ai/v1/namespaces/{NAMESPACE}/settings"
    form = "application/json;as=PartialObjectMetadata{};g=meta.k8s.io;v=v1"
    pair = installation.cluster.front_proxy.pair
    status, listed = get_directly(installation, pair, ADMIN | {"Accept": form.format("List")}, path)
    assert status == 200
    assert listed["kind"] == "PartialObjectMetadataList"
    name = listed["items"][0]["metadata"]["name"]
    status, one = get_directly(
        installation, pair, ADMIN | {"Accept": form.format("")}, f"{path}/{name}"
    )
    assert status == 200
    assert one == listed["items"][0]
    assert set(one) == {"apiVersion", "kind", "metadata"}


def test_settings_follow_the_api_conventions(installation: Installation) -> None:
    """Verbs, RBAC, conflicts and watches work as usual, though the contract does not require it."""
    admin, reader = (UserClient(installation.cluster.kubeconfig(), u, {}) for u in ("", "reader"))
    settings = f"/apis/gpustack.ai/v1/namespaces/{NAMESPACE}/settings"
    name = "model-artifact-https-proxy"
    path = f"{settings}/{name}"
    before = admin.read(path)
    version = admin.read(settings)["metadata"]["resourceVersion"]
    assert admin.request("DELETE", path)[0] == admin.request("POST", settings, before)[0] == 405
    assert admin.request("GET", f"{settings}/unknown")[0] == 404
    assert reader.request("GET", path)[0] == 403

    status, message = admin.put(path, before | {"spec": {"value": "http://user:word@127.0.0.1"}})
    assert status == 422
    assert name in message
    assert "user:word" not in message
    assert admin.put(path, before | {"spec": {"value": "http://127.0.0.1:1"}})[0] == 200
    assert admin.put(path, before | {"spec": {"value": "http://127.0.0.1:2"}})[0] == 409

    query = f"watch=1&resourceVersion={version}&fieldSelector=metadata.name%3D{name}"
    (event,) = admin.watch_events(f"{settings}?{query}", 1)
    assert event["type"] == "MODIFIED"
    assert event["object"]["status"]["value"] == "http://127.0.0.1:1"


def test_a_watch_of_settings_ends_after_timeout_seconds(installation: Installation) -> None:
    admin = UserClient(installation.cluster.kubeconfig(), "", {})
    path = f"/apis/gpustack.ai/v1/namespaces/{NAMESPACE}/settings?watch=1&timeoutSeconds=1"
    selector = "&fieldSelector=metadata.name%3Dmodel-store-peer-sync"
    with ThreadPoolExecutor() as pool:
        response = pool.submit(admin.read, path + selector)
        installation.until(response.done, "the watch ends", 0.01)
    assert response.result()["type"] == "ADDED"


@pytest.mark.needs("kubectl")
def test_a_setting_can_be_applied_twice(kubectl: Kubectl) -> None:
    for _ in range(2):
        done = kubectl.run("apply", "-f", "-", sent={**SETTING, "spec": {"value": "83"}})
        assert done.returncode == 0, done.stderr
    named = ["setting", SETTING["metadata"]["name"], "-n", NAMESPACE]
    assert kubectl("get", *named, "-o=jsonpath={.spec.value}") == "83"
    assert "spec.value" in kubectl.run("annotate", "-f", "-", "a=b", sent=SETTING).stderr


@pytest.mark.needs("kubectl")
def test_settings_are_selected_by_several_fields(kubectl: Kubectl) -> None:
    """All terms of a field selector apply, and an unknown field is an error, not an empty list."""
    name = SETTING["metadata"]["name"]
    get = ("get", "settings", "-A", "-oname", "--field-selector")
    found = kubectl(*get, f"metadata.name={name},metadata.namespace=={NAMESPACE}")
    assert found.split() == [f"setting.gpustack.ai/{name}"]
    others = kubectl(*get, f"metadata.name!={name}")
    assert name not in others
    assert "model-store-low-watermark" in others
    assert "metadata.name and" in kubectl.run(*get, f"metadata.name={name},spec.value=1").stderr
