"""A small node plugin in plain functions, written from the contract alone, to try the suite on.

It claims the level `core`: authorization, verified downloads, atomic publication, read-only mounts.
`--break NAME` makes it break one promise of promises.toml, so that one can see which rule notices.
It is not for production, and shares no code with the implementation of this repository.
"""

import argparse
import signal
import ssl
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives import serialization as forms
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from conformance.minimal.clock import Clock
from conformance.minimal.cluster import Api, ApiUnavailable, report_forever
from conformance.minimal.delivery import Cache, Json, Source

Call = dict[int, list[Any]]
"""The fields of a protobuf message by the numbers that the CSI specification gives them."""
VOLUME, TARGET, CAPABILITY, SECRETS, CONTEXT = 1, 4, 5, 7, 8
POD: Final = "csi.storage.k8s.io"


class CsiError(Exception):
    """An answer that is not OK: a gRPC code and a message."""


@dataclass
class Node:
    name: str
    api: Api
    cache: Cache
    pods: Path
    broken: str

    def mounts(self) -> dict[str, str]:
        """Return the digest of the model mounted at each target path, from the mount table."""
        found = {}
        for line in Path("/proc/self/mountinfo").read_text("utf-8").splitlines():
            root, target = line.split()[3:5]
            if target.startswith(f"{self.pods}/") and root.endswith("/tree"):
                found[target] = "sha256:" + root.split("/")[-2]
        return found


def fields(message: bytes) -> Call:
    """Parse a protobuf message without its schema."""
    found: Call = {}
    unknown: Any = UnknownFieldSet(Empty.FromString(message))
    for field in unknown:
        found.setdefault(field.field_number, []).append(field.data)
    return found


def text(call: Call, field: int) -> str:
    return bytes(call.get(field, [b""])[0]).decode()


def table(call: Call, field: int) -> dict[str, str]:
    return {text(pair, 1): text(pair, 2) for pair in map(fields, call.get(field, []))}


def message(*texts: str) -> bytes:
    """Write a protobuf message whose fields are short texts."""
    return b"".join(
        bytes([number << 3 | 2, len(each)]) + each.encode() for number, each in enumerate(texts, 1)
    )


def authorize(node: Node, call: Call) -> Json:
    """Return the artifact that a Pod may mount, or refuse; nothing on disk is written or read."""
    context, target = table(call, CONTEXT), Path(text(call, TARGET))
    if not (text(call, VOLUME) and text(call, TARGET) and call.get(CAPABILITY)):
        raise CsiError("INVALID_ARGUMENT", "volume id, target path and capability are required")
    below = target.parent.resolve().is_relative_to(node.pods.resolve())
    inside = below and ".." not in target.parts
    namespace, name = context.get(f"{POD}/pod.namespace"), context.get("artifact")
    path = f"namespaces/{namespace}/modelartifacts/{name}"
    artifact = node.api.request("GET", path) if namespace and name and "/" not in name else None
    if artifact is None and node.broken == "namespace":  # accept any namespace's
        everywhere = (node.api.request("GET", "modelartifacts") or {})["items"]
        artifact = next((each for each in everywhere if each["metadata"]["name"] == name), None)
    found = artifact or {"metadata": {}, "spec": {"source": {}}}
    status = found.get("status", {})
    conditions = {each["type"]: each["status"] for each in status.get("conditions", [])}
    digest = status.get("resolved", {}).get("manifestDigest")
    for promise, kept, rule in (
        ("block", 2 in fields(call[CAPABILITY][0]), "the volume must be a mount"),
        ("ephemeral", context.get(f"{POD}/ephemeral") == "true", "the volume must be ephemeral"),
        ("target", inside, "the target must be below kubelet's pods"),
        ("", artifact is not None, "the Pod's namespace must have the artifact"),
        ("uid", found["metadata"].get("uid") == context.get("artifactUID"), "the UID must match"),
        ("source", "huggingFace" in found["spec"]["source"], "the source must be Hugging Face"),
        ("resolved", conditions.get("Resolved") == "True", "the artifact must be resolved"),
        ("digest", digest == context.get("manifestDigest"), "the digest must be the artifact's"),
    ):
        if not kept and (node.broken != promise or not promise):
            raise CsiError("PERMISSION_DENIED", "no" if node.broken == "message" else rule)
    return found


def publish(node: Node, call: Call) -> bytes:
    """Mount a digest's tree, or start its delivery and say how far it is."""
    target, digest = text(call, TARGET), table(call, CONTEXT).get("manifestDigest", "")
    shown = None if node.broken == "stack" else node.mounts().get(target)
    if shown and shown == digest:
        return b""
    artifact = authorize(node, call)
    if shown:
        raise CsiError("ALREADY_EXISTS", "the target shows another tree")
    if tree := node.cache.tree(digest):
        Path(target).mkdir(parents=True, exist_ok=True)
        how = "bind" if node.broken == "writable" else "bind,ro"
        subprocess.run(["mount", "-o", how, str(tree), target], check=True)  # noqa: S603, S607
        return b""
    if (store := node.api.request("GET", f"nodemodelstores/{node.name}")) is None:
        raise CsiError("UNAVAILABLE", "the node has no configuration yet")
    endpoint = store["spec"]["hub"]["huggingFaceEndpoint"]
    source = Source(endpoint, artifact, table(call, SECRETS).get("token", ""))
    attempt = node.cache.start_or_join(digest, source)
    if attempt.state == "Failed":
        raise CsiError("UNAVAILABLE", f"{attempt.reason}: {attempt.message}")
    received, size = (f"{count / 2**20:.1f} MiB" for count in (attempt.received, attempt.size))
    progress = f"{received} of {size} received" if attempt.size else "listing"
    raise CsiError("ABORTED", f"materializing {digest}: {progress}")


def unpublish(node: Node, call: Call) -> bytes:
    """Unmount the target and remove it."""
    target = text(call, 2)
    if target not in node.mounts() and node.broken == "unmount":
        raise CsiError("NOT_FOUND", "nothing is mounted there")
    while target in node.mounts():
        subprocess.run(["umount", target], check=True)  # noqa: S603, S607
    if Path(target).is_dir():
        Path(target).rmdir()
    return b""


METHODS: Final = {
    "/csi.v1.Identity/GetPluginInfo": lambda *_: message("model.csi.gpustack.ai", "1.0.0"),
    "/csi.v1.Node/NodeGetInfo": lambda node, _: message(node.name),
    "/csi.v1.Node/NodePublishVolume": publish,
    "/csi.v1.Node/NodeUnpublishVolume": unpublish,
}
"""All other methods return an empty message."""


class Calls(grpc.GenericRpcHandler):  # type: ignore[misc]  # the library has no types
    """Dispatches every gRPC method through `METHODS`."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def service(self, details: Any) -> Any:
        function: Any = METHODS.get(details.method, lambda *_: b"")

        def answer(request: bytes, context: grpc.ServicerContext) -> bytes:
            try:
                return bytes(function(self._node, fields(request)))
            except CsiError as error:
                context.abort(grpc.StatusCode[error.args[0]], error.args[1])
            except ApiUnavailable as error:
                early = self._node.broken == "early"
                code = "PERMISSION_DENIED" if early else "UNAVAILABLE"
                context.abort(grpc.StatusCode[code], str(error))
            finally:
                self._node.cache.clock.changed.set()
            return b""

        return grpc.unary_unary_rpc_method_handler(answer)


def serve_health(host: str, port: int, api: Api) -> None:
    """Serve the health endpoints and an empty metrics page over HTTPS."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.path != "/readyz" or api.readable() else 503)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer((host, port), Handler)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.NamedTemporaryFile() as file:
        file.write(certificate())
        file.flush()
        context.load_cert_chain(file.name)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def certificate() -> bytes:
    """Return a key, and a certificate that it signed itself."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "plugin")])
    now = datetime.now(UTC)  # noqa: TID251 - certificates are of the machine's time
    made = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
    made = made.not_valid_before(now - timedelta(days=1)).not_valid_after(now + timedelta(days=90))
    secret = key.private_bytes(forms.Encoding.PEM, forms.PrivateFormat.PKCS8, forms.NoEncryption())
    return secret + made.sign(key, hashes.SHA256()).public_bytes(forms.Encoding.PEM)


def main() -> None:
    """Serve until SIGTERM."""
    parser = argparse.ArgumentParser(description=__doc__)
    for flag in ("node", "socket", "cache", "kubelet", "kubeconfig", "host", "port"):
        parser.add_argument(f"--{flag}", required=True)
    parser.add_argument("--clock", default="", help="the socket of the suite's clock")
    parser.add_argument("--break", default="", dest="broken", metavar="PROMISE")
    args = parser.parse_args()
    (Path(args.cache) / "trees").mkdir(exist_ok=True)
    api, cache = Api(args.kubeconfig), Cache(Path(args.cache), Clock(args.clock), args.broken)
    node = Node(args.node, api, cache, Path(args.kubelet) / "pods", args.broken)
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    Path(args.socket).unlink(missing_ok=True)
    server = grpc.server(ThreadPoolExecutor(16), handlers=[Calls(node)])
    server.add_insecure_port(f"unix:{args.socket}")
    server.start()
    reporting = (api, node.name, cache, lambda: set(node.mounts().values()))
    threading.Thread(target=report_forever, args=reporting, daemon=True).start()
    serve_health(args.host, int(args.port), api)
    stop.wait()
    server.stop(grace=1).wait()


if __name__ == "__main__":
    main()
