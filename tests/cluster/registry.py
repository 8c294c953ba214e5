"""A real image registry, Debian's `docker-registry`, behind a slow link to a cluster."""

import hashlib
import io
import json
import os
import re
import shutil
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.cluster.config import CONTROL_PLANE, Config
from tests.cluster.waiting import eventually

PROGRAM: Final = "docker-registry"
_MACHINE: Final = "registry"
_ADDRESS: Final = "10.90.0.2"
_HOST: Final = f"{_ADDRESS}:5000"
_OCI: Final = "application/vnd.oci.image"


@dataclass(frozen=True, slots=True)
class Registry:
    """A running registry."""

    config: Config
    folder: Path

    def push(self, name: str, size_bytes: int) -> str:
        """Push an image of this machine's `sleep` and some random bytes; return its reference."""
        program = shutil.which("sleep") or ""
        layer = io.BytesIO()
        with tarfile.open(fileobj=layer, mode="w", dereference=True) as archive:
            for path in (program, *re.findall(r"(/\S+) \(0x", self.config.run("ldd", program))):
                archive.add(path)
            filling = tarfile.TarInfo("filling")
            filling.size = size_bytes
            archive.addfile(filling, io.BytesIO(os.urandom(size_bytes)))
        stored = self._blob(name, "layer.v1.tar", layer.getvalue())
        machine = os.uname().machine
        settings = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}.get(machine, machine),
            "os": "linux",
            "config": {"Cmd": [program, "infinity"]},
            "rootfs": {"type": "layers", "diff_ids": [stored["digest"]]},
        }
        described = self._blob(name, "config.v1+json", json.dumps(settings).encode())
        manifest = json.dumps({"schemaVersion": 2, "config": described, "layers": [stored]})
        url = f"http://{_HOST}/v2/{name}/manifests/1"
        self._put(url, f"{_OCI}.manifest.v1+json", manifest.encode())
        return f"{_HOST}/{name}:1"

    def _blob(self, name: str, kind: str, content: bytes) -> dict[str, Any]:
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        uploads = f"http://{_HOST}/v2/{name}/blobs/uploads/"
        location = self.config.run(*self.curl("-XPOST", "-w%header{location}", uploads))
        self._put(f"{location}&digest={digest}", "application/octet-stream", content)
        return {"mediaType": f"{_OCI}.{kind}", "digest": digest, "size": len(content)}

    def _put(self, url: str, kind: str, content: bytes) -> None:
        (file := self.folder / "upload").write_bytes(content)
        self.config.run(
            *self.curl("-XPUT", f"-HContent-Type: {kind}", "--data-binary", f"@{file}", url)
        )

    def curl(self, *args: str) -> list[str]:
        """Return a curl command that reaches the registry without passing the slow link."""
        return self.config.inside(_MACHINE, "curl", "-sSf", "--noproxy", "*", *args)


@contextmanager
def slow_registry(config: Config, bytes_per_second: int) -> Iterator[Registry]:
    """Run a registry on the nodes' network, and let their containerd use it without TLS."""
    folder, network = config.folder / _MACHINE, config.network(_MACHINE)
    hosts = config.registries / _HOST
    for directory in (folder, hosts):
        directory.mkdir(parents=True, exist_ok=True)
    (hosts / "hosts.toml").write_text(f'server = "http://{_HOST}"\n[host."http://{_HOST}"]\n')
    storage = {"filesystem": {"rootdirectory": str(folder / "data")}}
    settings = {"version": "0.1", "storage": storage, "http": {"addr": _HOST}}
    (folder / "config.yml").write_text(json.dumps(settings))
    limit = f"tbf rate {8 * bytes_per_second}bit burst 128kb latency 200ms"
    config.run("ip", "netns", "add", network.name)
    try:
        for machine, command in (
            (CONTROL_PLANE, f"ip link add registry type veth peer name eth0 netns {network}"),
            (CONTROL_PLANE, "ip link set registry master nodes up"),
            (_MACHINE, f"ip addr add {_ADDRESS}/24 dev eth0"),
            (_MACHINE, "ip link set eth0 up"),
            (_MACHINE, "ip link set lo up"),
            (_MACHINE, f"tc qdisc add dev eth0 root {limit}"),
        ):
            config.run(*config.inside(machine, *command.split()))
        serve = config.inside(_MACHINE, PROGRAM, "serve", folder / "config.yml")
        config.start(_MACHINE, _MACHINE, serve)
        registry = Registry(config, folder)
        eventually(lambda: config.succeeds(*registry.curl(f"http://{_HOST}/v2/")), "a registry")
        yield registry
    finally:
        config.kill(_MACHINE, _MACHINE)
        config.succeeds(*config.inside(CONTROL_PLANE, "ip", "link", "delete", "registry"))
        config.run("ip", "netns", "delete", network.name)
        shutil.rmtree(folder)
