"""Follows the manual's recipes for a claim, a checksum Job and adapters, from its own text.

The cluster has no registry and no DNS. Other programs therefore run in the helper image, and
Services are reached by their IP addresses.
"""

import hashlib
import json
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.decisions.settings import S3_ENDPOINTS, WARMUP_IMAGE
from spec_tests.targets.loopback import free_port
from tests import servers
from tests.azurite import ACCOUNT, azurite
from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster
from tests.cluster.manual import artifact, block, digests, mounted, page, secret
from tests.cluster.pods import hashes, named_pod
from tests.cluster.waiting import eventually

FILES = {"config.json": b"{}\n", "sub/model.safetensors": hashlib.shake_128().digest(24 << 20)}
AWS = "https://s3.eu-west-1.amazonaws.com"

# Like vLLM, it has the route only with that variable, and reads the adapter before it answers.
ENGINE = """
import hashlib, json, os, pathlib, sys
from http.server import BaseHTTPRequestHandler, HTTPServer

assert "--enable-lora" in sys.argv and os.environ["VLLM_ALLOW_RUNTIME_LORA_UPDATING"] == "1"

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        assert self.path == "/v1/load_lora_adapter"
        assert self.headers["Content-Type"] == "application/json"
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        files = pathlib.Path(asked["lora_path"]).glob("*.safetensors")
        read = sorted(hashlib.sha256(file.read_bytes()).hexdigest() for file in files)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({asked["lora_name"]: read}).encode())

HTTPServer(("", 8000), Handler).serve_forever()
"""


@pytest.fixture
def namespace(cluster: Cluster) -> Iterator[str]:
    name = cluster.namespace("recipe")
    yield name
    cluster.kubectl("delete", "deployments,jobs,pods", "--all", "-n", name, "--wait=false")
    cluster.set_setting(S3_ENDPOINTS.name, "")


def objects(cluster: Cluster, text: str, replaced: Mapping[str, str]) -> list[Json]:
    """Parse a recipe with its placeholders replaced, and with the installed product's image."""
    worker = cluster.get("deployment", f"{RELEASE}-worker", NAMESPACE)
    image = worker["spec"]["template"]["spec"]["containers"][0]["image"]
    for written, meant in {"REGISTRY/gpustack-delivery:VERSION": image, **replaced}.items():
        text = text.replace(written, meant)
    return list(yaml.safe_load_all(text))


def supply_rclone(workload: Json) -> None:
    """Replace rclone's image with this machine's rclone, which is statically linked."""
    spec = workload["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    assert container["image"].startswith("rclone/rclone:")
    container |= {"image": WARMUP_IMAGE.default, "command": ["/rclone"]}
    container.setdefault("env", []).append({"name": "AWS_EC2_METADATA_DISABLED", "value": "true"})
    container.setdefault("volumeMounts", []).append({"name": "rclone", "mountPath": "/rclone"})
    program = Path(str(shutil.which("rclone"))).resolve()
    spec.setdefault("volumes", []).append({"name": "rclone", "hostPath": {"path": str(program)}})


def start_share(cluster: Cluster, namespace: str, deployment: Json, service: Json) -> Json:
    """Run the manual's server, name it as an endpoint, and return the manual's `spec.source`."""
    supply_rclone(deployment)
    cluster.apply(secret("share", namespace, servers.KEYS), deployment, service)
    cluster.kubectl("rollout", "status", "-n", namespace, "deployment/share", "--timeout=10m")
    address = cluster.get("service", "share", namespace)["spec"]["clusterIP"]
    (entry,) = re.findall(r"`(share=\S+)`", page("own-weights"))
    cluster.set_setting(S3_ENDPOINTS.name, entry.replace("share.team-a", address))
    (source,) = re.findall(r"`(s3: \{endpoint: share.*?)`", page("own-weights"))
    return dict(yaml.safe_load(source))


def claim_of(folder: Path, namespace: str) -> list[Json]:
    """Return the claim `weights`, and its volume in a folder that all nodes see."""
    common = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
    volume = {"capacity": {"storage": "1Gi"}, "hostPath": {"path": str(folder)}}
    claim = {"resources": {"requests": {"storage": "1Gi"}}, "volumeName": namespace}
    return [
        {"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": common | spec}
        for kind, metadata, spec in (
            ("PersistentVolume", {"name": namespace}, volume),
            ("PersistentVolumeClaim", {"name": "weights", "namespace": namespace}, claim),
        )
    ]


@pytest.mark.needs("rclone")
def test_weights_on_a_claim_are_cached_on_the_nodes(
    cluster: Cluster, namespace: str, tmp_path: Path
) -> None:
    """A linked file arrives too, a wrong key is denied, and the copy outlives the file server."""
    model = FILES | {"linked.txt": b"linked"}
    servers.write_files(tmp_path / "ranker", FILES | {"SHA256SUMS": servers.sums(model)})
    servers.write_files(tmp_path, {"blob": model["linked.txt"]})
    (tmp_path / "ranker/linked.txt").symlink_to("../blob")
    cluster.apply(*claim_of(tmp_path, namespace))
    recipe = objects(cluster, block("own-weights", "kind: Deployment"), {"team-a": namespace})
    source = start_share(cluster, namespace, *recipe)
    cluster.apply(artifact("ranker", namespace, source))
    assert mounted(cluster, "ranker", namespace, "node-1", "share") == digests(model)

    wrong = secret("wrong", namespace, servers.KEYS | {"AWS_SECRET_ACCESS_KEY": "wrong"})
    stranger = {"s3": source["s3"] | {"secretRef": {"name": "wrong"}}}
    cluster.apply(wrong, artifact("stranger", namespace, stranger))
    denied = "--for=jsonpath={.status.conditions[?(@.type=='Resolved')].reason}=AccessDenied"
    cluster.kubectl("wait", "mart/stranger", "-n", namespace, denied, "--timeout=10m")

    cluster.kubectl("delete", "deployment/share", "-n", namespace, "--cascade=foreground")
    again = named_pod("again", namespace, "ranker", "node-1", "sha256sum /model/linked.txt")
    cluster.apply(again)
    assert hashes(cluster, "again", namespace) == [digests(model)["linked.txt"]]


@pytest.mark.needs("rclone")
def test_weights_on_a_web_server_are_delivered(
    cluster: Cluster, namespace: str, tmp_path: Path
) -> None:
    servers.write_files(tmp_path / "www/models/ranker", FILES | {"SHA256SUMS": servers.sums(FILES)})
    address = f"{cluster.config.server}:{free_port()}"
    (flags,) = re.findall(r'`(":http:".*?)URL`', page("own-weights"))
    replaced = {"team-a": namespace, "s3, /data,": f"s3, {flags}http://{address},"}
    deployment, service = objects(cluster, block("own-weights", "kind: Deployment"), replaced)
    spec = deployment["spec"]["template"]["spec"]
    del spec["volumes"], spec["containers"][0]["volumeMounts"]
    web_server = servers.serving(
        ["rclone", "serve", "http", "www", "--addr", address], address, tmp_path
    )
    with ExitStack() as stack:
        cluster.in_control_plane(lambda: stack.enter_context(web_server))
        source = start_share(cluster, namespace, deployment, service)
        cluster.apply(artifact("ranker", namespace, source))
        assert mounted(cluster, "ranker", namespace, "node-1", "share") == digests(FILES)


def run_job(cluster: Cluster, job: Json) -> str:
    """Run a Job without retries; return "" if it succeeds, or else the logs of its Pod."""
    name, namespace = job["metadata"]["name"], job["metadata"]["namespace"]
    cluster.apply({**job, "spec": job["spec"] | {"backoffLimit": 0}})

    def outcome() -> set[str]:
        conditions = cluster.get("job", name, namespace)["status"].get("conditions", ())
        return {one["type"] for one in conditions} & {"Complete", "Failed"}

    logs = ""
    if eventually(outcome, "the Job ends") == {"Failed"}:
        everything = ("--all-containers", "--ignore-errors")
        logs = "failed: " + cluster.kubectl("logs", f"job/{name}", "-n", namespace, *everything)
    cluster.kubectl("delete", "job", name, "-n", namespace, "--cascade=foreground")
    return logs


@pytest.mark.needs("rclone", "minio")
def test_a_job_writes_a_buckets_checksums(cluster: Cluster, namespace: str, tmp_path: Path) -> None:
    """The Job uploads nothing if hashing fails, can be repeated, and replaces no checksums."""
    with ExitStack() as stack:
        running = servers.minio(tmp_path, cluster.config.server)
        minio = cluster.in_control_plane(lambda: stack.enter_context(running))

        def upload(files: Mapping[str, bytes]) -> None:
            cluster.in_control_plane(lambda: minio.upload("models", "acme/ranker-v3", files))

        def stored() -> bytes:
            where = {"Bucket": "models", "Key": "acme/ranker-v3/SHA256SUMS"}
            return bytes(minio.client.get_object(**where)["Body"].read())

        replaced = {
            "team-a": namespace,
            f'"{AWS}"': f'"{minio.entry}"',
            AWS: minio.url,
            "eu-west-1": servers.REGION,
            "provider=AWS": "provider=Other",
        }
        (job,) = objects(cluster, block("own-weights", "kind: Job"), replaced)
        supply_rclone(job)
        cluster.apply(secret("lake-writer", namespace, servers.KEYS))
        upload({})
        assert "holds no file" in run_job(cluster, job)
        listing = cluster.in_control_plane(lambda: minio.client.list_objects_v2(Bucket="models"))
        assert listing["KeyCount"] == 0

        upload(FILES)
        assert run_job(cluster, job) == ""
        assert run_job(cluster, job) == ""
        cluster.set_setting(S3_ENDPOINTS.name, minio.entry)
        source = {"endpoint": "lake", "bucket": "models", "prefix": "acme/ranker-v3"}
        source_with_key = {"s3": {**source, "secretRef": {"name": "lake-writer"}}}
        cluster.apply(artifact("ranker", namespace, source_with_key))
        assert mounted(cluster, "ranker", namespace, "node-1", "lake-writer") == digests(FILES)

        upload({"config.json": b"[]\n"})
        assert "immutable" in run_job(cluster, job)
        assert cluster.in_control_plane(stored) == servers.sums(FILES)


@pytest.mark.needs("rclone", "azurite")
def test_the_job_writes_a_containers_checksums_at_azure(
    cluster: Cluster, namespace: str, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        running = azurite(tmp_path, cluster.config.server)
        server = cluster.in_control_plane(lambda: stack.enter_context(running))
        (job,) = objects(cluster, block("own-weights", "kind: Job"), {"team-a": namespace})
        replaced = {
            "https://ACCOUNT.blob.core.windows.net/models?": f"{server.url}/{ACCOUNT}/models?",
            '"https://ACCOUNT': f'--endpoint, "{server.entry}", "https://{ACCOUNT}',
        }
        (changes,) = objects(cluster, block("own-weights", ":azureblob:models"), replaced)
        for field, (change,) in changes.items():
            job["spec"]["template"]["spec"][field][0] |= change
        supply_rclone(job)
        cluster.apply(secret("lake-writer", namespace, server.secret("models", "rlw")))
        cluster.in_control_plane(lambda: server.upload("models", "acme/ranker-v3", FILES))
        assert run_job(cluster, job) == ""

        changed = {"config.json": b"[]\n"}
        cluster.in_control_plane(lambda: server.upload("models", "acme/ranker-v3", changed))
        assert "immutable" in run_job(cluster, job)
        read = "print(container.download_blob('acme/ranker-v3/SHA256SUMS').readall().decode())"
        stored = cluster.in_control_plane(lambda: server.sdk("models", read))
        assert stored == servers.sums(FILES).decode().strip()


@pytest.mark.needs("curl")
def test_an_adapter_reaches_a_running_server(
    cluster: Cluster, namespace: str, tmp_path: Path
) -> None:
    """The server, which runs as another user, reads what `pull` wrote, and is not restarted."""
    (spec,) = objects(cluster, block("stacks", "--enable-lora]"), {})
    engine, sidecar = spec["containers"]
    engine |= {
        "image": WARMUP_IMAGE.default,
        "command": ["python", "-c", ENGINE],
        "securityContext": {"runAsUser": 1000},
        "readinessProbe": {"tcpSocket": {"port": 8000}, "periodSeconds": 1},
    }
    sidecar["env"] = [{"name": "HF_ENDPOINT", "value": cluster.serve()}]
    metadata = {"name": "server", "namespace": namespace}
    spec["terminationGracePeriodSeconds"] = 1
    cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    cluster.kubectl("wait", "pod/server", "-n", namespace, "--for=condition=Ready", "--timeout=10m")

    port = free_port()
    kubectl = str(shutil.which("kubectl", path=cluster.config.path))
    options = [f"--kubeconfig={cluster.config.kubeconfig}", "-n", namespace]
    script = block("stacks", "load_lora_adapter")
    for written, meant in {
        "POD": " ".join([*options, "server"]),
        "acme/sql-lora": "demo/model",
        ":8000": f":{port}",
    }.items():
        script = script.replace(written, meant)
    forward = [kubectl, "port-forward", *options, "server", f"{port}:8000"]
    with servers.serving(forward, f"127.0.0.1:{port}", tmp_path):
        said = cluster.config.run("env", "no_proxy=*", "bash", "-c", script)

    weights = {
        file.name: file.read_bytes() for file in cluster.model_folder().glob("*.safetensors")
    }
    assert weights
    assert json.loads(said.splitlines()[-1]) == {"sql-v1": sorted(digests(weights).values())}
    statuses = cluster.get("pod", "server", namespace)["status"]["containerStatuses"]
    assert [one["restartCount"] for one in statuses] == [0, 0]
