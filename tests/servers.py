"""Real S3 servers and real registries on loopback, with dummy keys, and clients to fill them."""

import base64
import hashlib
import json
import os
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

import botocore.config
import botocore.session
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import ReadOnlyCredentials
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, utils

from gpustack_delivery.host.linux import SystemClock
from spec_tests.targets.loopback import free_port
from spec_tests.waiting import eventually
from tests.unit.origin import Origin, ReceivedRequest, ResponseWriter

KEY_ID: Final = "dummy-key-id"
PASSWORD: Final = "dummy-password"
KEYS: Final = {"AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": PASSWORD}
REGION: Final = "eu-test-1"
AUDIENCE: Final = "lake"
DOMAIN: Final = "s3.test"
"""The domain under which MinIO serves virtual-hosted buckets, as in BUCKET.s3.test."""
_BCRYPT: Final = "$2b$04$PRVoF.pvF0cGziw1b7pBB.e36vff4bN3oI1k1aGPsI/eOBGN3AvvO"  # of PASSWORD


def environment(home: Path, **variables: str) -> dict[str, str]:
    """Return an environment without the user's keys and proxies, and with EC2 metadata disabled."""
    plain = {"PATH": os.environ["PATH"], "HOME": str(home), "AWS_EC2_METADATA_DISABLED": "true"}
    return plain | variables


def sums(files: Mapping[str, bytes]) -> bytes:
    """Return the SHA256SUMS of some files."""
    lines = (f"{hashlib.sha256(data).hexdigest()}  {path}\n" for path, data in files.items())
    return "".join(lines).encode()


def write_files(folder: Path, files: Mapping[str, bytes]) -> Path:
    """Write some files below a folder, and return it."""
    for path, content in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(content)
    return folder


@contextmanager
def serving(command: Sequence[str], address: str, home: Path, **variables: str) -> Iterator[None]:
    home.mkdir(parents=True, exist_ok=True)
    host, _, port = address.partition(":")
    with (home / "log").open("wb") as log:
        process = subprocess.Popen(  # noqa: S603 - our own words
            command, env=environment(home, **variables), stdout=log, stderr=log, cwd=home
        )

    def listens() -> bool:
        assert process.poll() is None, (home / "log").read_text()
        with suppress(OSError), socket.create_connection((host, int(port)), 1):
            return True
        return False

    try:
        eventually(listens, f"{command[0]} listens")
        yield
    finally:
        process.kill()
        process.wait()


@dataclass
class S3Server:
    """A running S3 server."""

    url: str

    @property
    def entry(self) -> str:
        """Return this server's entry, named `lake`, for the Setting that lists S3 endpoints."""
        return f"lake={self.url} region={REGION}"

    @cached_property
    def client(self) -> Any:
        """Return botocore's client, with the administrator's key."""
        return self._client("s3")

    def upload(self, bucket: str, prefix: str, files: Mapping[str, bytes]) -> None:
        """Put files below a prefix; the bucket is made if need be."""
        if bucket not in {one["Name"] for one in self.client.list_buckets()["Buckets"]}:
            self.client.create_bucket(Bucket=bucket)
        for path, content in files.items():
            self.client.put_object(Bucket=bucket, Key=f"{prefix}/{path}".lstrip("/"), Body=content)

    def publish(self, bucket: str, prefix: str, files: Mapping[str, bytes]) -> None:
        """Upload files and their SHA256SUMS."""
        self.upload(bucket, prefix, {**files, "SHA256SUMS": sums(files)})

    def session(self, bucket: str, *readable: str) -> dict[str, str]:
        """Return temporary STS credentials that can list a bucket and read only `readable`."""
        arn = f"arn:aws:s3:::{bucket}"
        rights = {"s3:ListBucket": [arn], "s3:GetObject": [f"{arn}/{key}" for key in readable]}
        statements = [{"Effect": "Allow", "Action": [a], "Resource": r} for a, r in rights.items()]
        made = self._client("sts").assume_role(
            RoleArn="arn:minio:iam:::role/dummy",
            RoleSessionName="test",
            Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}),
        )["Credentials"]
        return {
            "AWS_ACCESS_KEY_ID": made["AccessKeyId"],
            "AWS_SECRET_ACCESS_KEY": made["SecretAccessKey"],
            "AWS_SESSION_TOKEN": made["SessionToken"],
        }

    def _client(self, service: str) -> Any:
        # With a key, a region and an endpoint, botocore looks for none of them.
        return botocore.session.Session().create_client(
            service,
            region_name=REGION,
            endpoint_url=self.url,
            aws_access_key_id=KEY_ID,
            aws_secret_access_key=PASSWORD,
            config=botocore.config.Config(proxies={}, defaults_mode="legacy"),
        )


@contextmanager
def minio(home: Path, host: str = "127.0.0.1", **more: str) -> Iterator[S3Server]:
    """Run a MinIO server with its data in `home`; `more` adds environment variables."""
    address = f"{host}:{free_port()}"
    command = ["minio", "server", "--quiet", "--address", address, str(home / "data")]
    variables = {
        "MINIO_ROOT_USER": KEY_ID,
        "MINIO_ROOT_PASSWORD": PASSWORD,
        "MINIO_SITE_REGION": REGION,
        "MINIO_DOMAIN": DOMAIN,
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_CI_CD": "on",  # or it refuses the root disk, and takes gigabytes of buffers
    }
    with serving(command, address, home, **variables, **more):
        yield S3Server(f"http://{address}")


@contextmanager
def minio_with_role(
    home: Path, host: str, jwks: str, subject: str
) -> Iterator[tuple[S3Server, str]]:
    """Run MinIO with a read-only role for OIDC tokens of `subject`; yield it and the role's ARN."""
    only = {"StringEquals": {"jwt:sub": [subject]}}
    rights = {"Action": ["s3:ListBucket", "s3:GetObject"], "Resource": ["arn:aws:s3:::*"]}
    policy = {
        "Version": "2012-10-17",
        "Statement": [{"Effect": "Allow", "Condition": only} | rights],
    }
    with minio(home, host) as first:  # a role's policy must exist when MinIO starts
        first.upload("models", "", {})
        target = "/minio/admin/v3/add-canned-policy?name=models"
        request = AWSRequest("PUT", first.url + target, data=json.dumps(policy).encode())
        S3SigV4Auth(ReadOnlyCredentials(KEY_ID, PASSWORD, None), "s3", REGION).add_auth(request)
        with closing(HTTPConnection(urlsplit(first.url).netloc)) as connection:
            connection.request("PUT", target, request.data, dict(request.headers))
            assert connection.getresponse().status == 200

    def issuer(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        discovery = json.dumps({"jwks_uri": f"http://{seen.headers['host']}/keys"})
        wire.respond(200, (jwks if seen.target == "/keys" else discovery).encode())

    with Origin(issuer) as keys:
        openid = {"CONFIG_URL": keys.url, "CLIENT_ID": AUDIENCE, "ROLE_POLICY": "models"}
        variables = {f"MINIO_IDENTITY_OPENID_{key}": value for key, value in openid.items()}
        role = _base64url(hashlib.sha1(AUDIENCE.encode(), usedforsecurity=False).digest())
        with minio(home, host, **variables) as server:
            yield server, f"arn:minio:iam:{REGION}::role/{role}"


@contextmanager
def rclone_s3(home: Path) -> Iterator[S3Server]:
    """Run `rclone serve s3`."""
    address = f"127.0.0.1:{free_port()}"
    (home / "data").mkdir(parents=True)
    flags = ["--addr", address, "--auth-key", f"{KEY_ID},{PASSWORD}"]
    with serving(["rclone", "serve", "s3", *flags, "data"], address, home):
        yield S3Server(f"http://{address}")


def rclone(server: S3Server, home: Path) -> dict[str, str]:
    """Return environment variables that configure `server` as rclone's remote `lake:`."""
    options = {"TYPE": "s3", "PROVIDER": "Minio", "ENDPOINT": server.url, "REGION": REGION}
    options |= {"ACCESS_KEY_ID": KEY_ID, "SECRET_ACCESS_KEY": PASSWORD}
    return environment(home, **{f"RCLONE_CONFIG_LAKE_{key}": v for key, v in options.items()})


class TokenService:
    """A fake registry token service, which gives users `USER/*` and everybody `public/*`."""

    def __init__(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name.from_rfc4514_string("CN=tokens")
        valid = (datetime(2020, 1, 1, tzinfo=UTC), datetime(2120, 1, 1, tzinfo=UTC))
        builder = x509.CertificateBuilder(name, name, self._key.public_key(), 1, *valid)
        self.certificate = builder.sign(self._key, hashes.SHA256())
        self.server = Origin(self._answer)

    def token(self, access: Mapping[str, Sequence[str]], seconds: int = 600) -> str:
        """Return a JWT that allows the given actions per repository, and expires in `seconds`."""
        der = self.certificate.public_bytes(serialization.Encoding.DER)
        header = {"typ": "JWT", "alg": "ES256", "x5c": [base64.b64encode(der).decode()]}
        rights = [{"type": "repository", "name": n, "actions": a} for n, a in access.items()]
        claims = {"iss": "tokens", "aud": "registry", "exp": int(SystemClock().now()) + seconds}
        parts = (json.dumps(part).encode() for part in (header, claims | {"access": rights}))
        signed = ".".join(map(_base64url, parts))
        pair = utils.decode_dss_signature(
            self._key.sign(signed.encode(), ec.ECDSA(hashes.SHA256()))
        )
        return f"{signed}.{_base64url(b''.join(half.to_bytes(32) for half in pair))}"

    def _answer(self, seen: ReceivedRequest, wire: ResponseWriter) -> None:
        login = base64.b64decode(seen.headers.get("authorization", "").removeprefix("Basic "))
        user, _, password = login.decode().partition(":")
        if user and password != PASSWORD:
            return wire.respond(401)
        access = {}
        for scope in parse_qs(urlsplit(seen.target).query).get("scope", []):
            _, name, actions = scope.split(":")
            if name.startswith((f"{user}/", "public/")):
                access[name] = actions.split(",")
        return wire.respond(200, json.dumps({"token": self.token(access)}).encode())


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


@dataclass
class Registry:
    """A running registry; `hosts` are its token service and its storage, if it has them."""

    address: str
    home: Path
    hosts: list[str] = field(default_factory=list)

    @property
    def entry(self) -> str:
        """Return this registry's entry for the Setting that lists the allowed OCI registries."""
        return " ".join([f"http://{self.address}", *(f"host={host}" for host in self.hosts)])

    def secret(self, user: str, password: str = PASSWORD) -> dict[str, str]:
        """Return the data of a Secret of the type dockerconfigjson."""
        login = {"auth": base64.b64encode(f"{user}:{password}".encode()).decode()}
        return {".dockerconfigjson": json.dumps({"auths": {self.address: login}})}

    def push(self, name: str, files: Mapping[str, bytes], *arguments: str) -> str:
        """Push files with oras, as the user that the name begins with; return the reference.

        `arguments` replace the files' paths on its command line.
        """
        reference, user = f"{self.address}/{name}", name.partition("/")[0]
        folder = write_files(self.home / "pushed" / name.replace(":", "-"), files)
        command = ["oras", "push", "--plain-http", "-u", user, "-p", PASSWORD, reference]
        done = subprocess.run(  # noqa: S603 - our own words
            [*command, *(arguments or files)],
            cwd=folder,
            env=environment(self.home),
            capture_output=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return reference


@contextmanager
def _registry(home: Path, storage: object, auth: object, hosts: list[str]) -> Iterator[Registry]:
    address = f"127.0.0.1:{free_port()}"
    settings = {"version": "0.1", "storage": storage, "auth": auth, "http": {"addr": address}}
    (home / "registry.yaml").write_text(json.dumps(settings))
    with serving(["docker-registry", "serve", "registry.yaml"], address, home):
        yield Registry(address, home, hosts)


@contextmanager
def basic_registry(home: Path) -> Iterator[Registry]:
    """Run a registry on a folder, with Basic authentication for the user team-a."""
    (home / "htpasswd").write_text(f"team-a:{_BCRYPT}\n")
    storage = {"filesystem": {"rootdirectory": str(home / "data")}}
    auth = {"htpasswd": {"realm": "test", "path": str(home / "htpasswd")}}
    with _registry(home, storage, auth, []) as registry:
        yield registry


@contextmanager
def bearer_registry(home: Path, tokens: TokenService, s3: S3Server) -> Iterator[Registry]:
    """Run a registry that wants tokens, and redirects to signed URLs of an S3 server."""
    s3.upload("registry", "", {})
    bundle = home / "tokens.pem"
    bundle.write_bytes(tokens.certificate.public_bytes(serialization.Encoding.PEM))
    where = {"region": REGION, "regionendpoint": s3.url, "bucket": "registry"}
    storage = {"s3": where | {"accesskey": KEY_ID, "secretkey": PASSWORD}}
    service = {"realm": f"{tokens.server.url}/token", "service": "registry", "issuer": "tokens"}
    auth = {"token": service | {"rootcertbundle": str(bundle)}}
    hosts = [urlsplit(url).netloc for url in (tokens.server.url, s3.url)]
    with _registry(home, storage, auth, hosts) as registry:
        yield registry
