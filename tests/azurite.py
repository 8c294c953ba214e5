"""Azurite, Microsoft's emulator of Blob Storage, on loopback; Microsoft's own SDK fills it."""

import base64
import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.httpd.certificates import self_signed
from spec_tests.targets.loopback import free_port
from tests.servers import PASSWORD, environment, serving, sums, write_files

ACCOUNT: Final = "acme"
_KEY: Final = base64.b64encode(PASSWORD.encode()).decode()
# It runs in the SDK's own virtualenv. Small blocks make it upload even small files as it does large
# ones, which then have no Content-MD5.
_PRELUDE: Final = """
import sys
from pathlib import Path
from azure.storage.blob import *
url, account, key, ca_file, name, *arguments = sys.argv[1:]
container = BlobServiceClient(
    url, {"account_name": account, "account_key": key}, connection_verify=ca_file or True,
    max_single_put_size=1 << 16, max_block_size=1 << 22,
).get_container_client(name)
"""
_UPLOAD: Final = """
if not container.exists():
    container.create_container()
folder, prefix = arguments
for file in Path(folder).rglob("*"):
    if file.is_file():
        name = f"{prefix}/{file.relative_to(folder)}".lstrip("/")
        container.upload_blob(name, file.read_bytes(), overwrite=True)
"""
_SAS: Final = """
print(generate_container_sas(account, name, key, permission=arguments[0], expiry=arguments[1]))
"""


@dataclass
class Azurite:
    """A running Azurite with one account; `ca_file` has its certificate if it serves TLS."""

    url: str
    home: Path
    ca_file: str = ""

    @property
    def entry(self) -> str:
        """Return this server's entry for the Setting that lists Azure's accounts."""
        return f"{ACCOUNT}={self.url} addressing=path"

    def sdk(self, container: str, script: str, *arguments: str) -> str:
        """Run Python code that has the SDK's client of a `container`; return what it prints."""
        # Started through the link, Python would take the tests' virtualenv for its own.
        python = Path(shutil.which("azure-sdk") or "azure-sdk").readlink()
        account = (f"{self.url}/{ACCOUNT}", ACCOUNT, _KEY, self.ca_file)
        done = subprocess.run(  # noqa: S603 - our own words
            [python, "-c", _PRELUDE + script, *account, container, *arguments],
            env=environment(self.home, PYTHONUTF8="1"),
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def upload(self, container: str, prefix: str, files: Mapping[str, bytes]) -> None:
        """Put files below a prefix; the container is made if need be."""
        with tempfile.TemporaryDirectory(dir=self.home) as folder:
            self.sdk(container, _UPLOAD, str(write_files(Path(folder), files)), prefix)

    def publish(self, container: str, prefix: str, files: Mapping[str, bytes]) -> None:
        """Upload files and their SHA256SUMS."""
        self.upload(container, prefix, {**files, "SHA256SUMS": sums(files)})

    def secret(
        self, container: str, permissions: str = "rl", expiry: str = "2100-01-01T00:00:00Z"
    ) -> dict[str, str]:
        """Return the data of a Secret with a container's SAS."""
        return {"AZURE_STORAGE_SAS_TOKEN": self.sdk(container, _SAS, permissions, expiry)}


def access_token(seconds: int = 3600, audience: str = "https://storage.azure.com") -> str:
    """Return an unsigned Entra token; Azurite checks only its issuer, audience and times."""
    now = int(SystemClock().now())
    claims = {"iss": "https://sts.windows.net/dummy/", "aud": audience, "exp": now + seconds}
    parts = ({"alg": "RS256", "typ": "JWT"}, claims | {"iat": now - 7200, "nbf": now - 7200}, {})
    encoded = (base64.urlsafe_b64encode(json.dumps(part).encode()) for part in parts)
    return b".".join(encoded).decode().replace("=", "")


@contextmanager
def azurite(home: Path, host: str = "127.0.0.1", *, tls: bool = False) -> Iterator[Azurite]:
    """Run Azurite with its data in `home`. It takes Entra tokens only with `tls`."""
    port = free_port()
    command = ["azurite-blob", "--disableTelemetry", "--silent", "--location", str(home)]
    command += ["--blobHost", host, "--blobPort", str(port)]
    command.append("--skipApiVersionCheck")  # the SDK is often newer than Azurite
    server = Azurite(f"http://{host}:{port}", home)
    if tls:
        pair = self_signed([host])
        write_files(home, {"crt": pair.certificate_pem.encode(), "key": pair.key_pem.encode()})
        command += ["--cert", "crt", "--key", "key", "--oauth", "basic"]
        server = Azurite(f"https://{host}:{port}", home, str(home / "crt"))
    with serving(command, f"{host}:{port}", home, AZURITE_ACCOUNTS=f"{ACCOUNT}:{_KEY}"):
        yield server
