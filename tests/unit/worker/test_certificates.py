"""The serving certificate's sources and rotation."""

import itertools
import socket
import ssl
import threading
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
)

from conformance.embedded import Embedded
from emulator import Cluster
from emulator.clock import ManualClock
from gpustack_delivery.api_types.resources import SECRETS
from gpustack_delivery.errors import (
    ConfigurationError,
    ForbiddenError,
    InvalidError,
    KubeError,
    NotFoundError,
    UnreachableError,
)
from gpustack_delivery.httpd import Response, Server, certificates
from gpustack_delivery.httpd.certificates import Authority, hosts_of
from gpustack_delivery.httpd.pem import read_key
from gpustack_delivery.worker.certificates import (
    CertificateDirectory,
    ServingCertificate,
    ServingIdentity,
    SharedSecret,
    generate_identity,
)
from spec_tests.waiting import eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import NAMESPACE
from tests.unit.worker.replica import Replica, tls_secret_data

HOSTS = ["worker.gpustack-system.svc", "127.0.0.1"]


def shared(kube: EmulatedKube, *more: str) -> SharedSecret:
    """Return a replica's source for the shared TLS Secret, for `HOSTS` and those in `more`."""
    return SharedSecret(kube, NAMESPACE, "webhook", [*HOSTS, *more])


def write(directory: Path, identity: ServingIdentity, *, with_ca: bool = True) -> None:
    """Write tls.crt, tls.key and optionally ca.crt into a folder."""
    (directory / "tls.crt").write_text(identity.pair.certificate_pem)
    (directory / "tls.key").write_text(identity.pair.key_pem)
    if with_ca:
        (directory / "ca.crt").write_text(identity.ca_pem)


def test_the_replica_that_loses_the_race_for_the_secret_serves_the_winners_certificate() -> None:
    kube = EmulatedKube()
    winner = shared(kube).read()
    kube.next_errors = [NotFoundError("not created yet", code=404)]
    assert shared(kube).read() == winner
    assert kube.count("create") == 2
    assert [secret["type"] for secret in kube.all(SECRETS)] == ["kubernetes.io/tls"]


@pytest.mark.parametrize(
    "data",
    [
        {},
        None,
        {"tls.crt": "!", "tls.key": "", "ca.crt": ""},
        {"tls.crt": "/w=="},
        {"tls.crt": "bm9uZQ==", "tls.key": "bm9uZQ==", "ca.crt": "bm9uZQ=="},
    ],
)
def test_broken_secret_says_what_to_do(data: dict[str, str] | None) -> None:
    """A Secret without a valid certificate is reported, not overwritten."""
    kube = EmulatedKube()
    metadata = {"name": "webhook", "namespace": NAMESPACE}
    broken = kube.put(SECRETS, {"metadata": metadata, "data": data})
    with pytest.raises(ConfigurationError, match="delete it"):
        shared(kube).read()
    assert kube.all(SECRETS) == [broken]


def test_a_certificate_without_a_host_is_reissued() -> None:
    kube = EmulatedKube()
    before = shared(kube).read()
    reissued = shared(kube, "public-api.svc").read()
    assert hosts_of(reissued.pair.certificate_pem) == {*HOSTS, "public-api.svc"}
    assert reissued.ca_pem.endswith(before.ca_pem)
    assert reissued.ca_pem.count("BEGIN CERTIFICATE") == 2
    again = shared(kube, "another.svc").read()
    assert again.ca_pem.count("BEGIN CERTIFICATE") == 2
    assert again.ca_pem.endswith(
        reissued.ca_pem.partition("-----END CERTIFICATE-----\n")[0] + "-----END CERTIFICATE-----\n"
    )


def test_replicas_that_serve_different_hosts_agree_after_one_round() -> None:
    """Each replica adds its host name to the shared certificate once, and then writes no more."""
    kube = EmulatedKube()
    one = shared(kube, "one.svc")
    other = shared(kube, "other.svc")
    one.read()
    agreed = other.read()
    writes = [call for call in kube.calls if call.startswith(("create", "update"))]
    for source in (one, other, shared(kube), one, other):
        assert source.read() == agreed
    assert [call for call in kube.calls if call.startswith(("create", "update"))] == writes


def test_concurrent_reissues_converge() -> None:
    """A replica that loses the race to reissue the certificate serves the winner's."""
    kube = EmulatedKube()
    shared(kube).read()
    update = kube.update
    faster: list[ServingIdentity] = []

    def late(*args: object, **kwargs: object) -> object:
        kube.update = update  # type: ignore[method-assign]
        faster.append(shared(kube, "public-api.svc").read())
        return update(*args, **kwargs)  # type: ignore[arg-type]

    kube.update = late  # type: ignore[method-assign, assignment]
    assert [shared(kube, "public-api.svc").read()] == faster


def test_a_foreign_certificate_is_not_reissued(
    caplog: pytest.LogCaptureFixture,
) -> None:
    kube = EmulatedKube()
    shared(kube).read()
    authority = Authority("cert-manager")
    foreign = authority.issue("worker", HOSTS)
    (secret,) = kube.all(SECRETS)
    data = tls_secret_data(ServingIdentity(foreign, authority.certificate_pem))
    kube.put(SECRETS, {**secret, "data": data})
    assert shared(kube, "public-api.svc").read().pair == foreign
    assert "lacks public-api.svc" in caplog.text


@pytest.mark.parametrize(
    "refusal", [ForbiddenError("no right", code=403), InvalidError("fixed", code=422)]
)
def test_a_secret_that_cannot_be_updated_is_served_as_it_is(refusal: KubeError) -> None:
    """If a host name cannot be added to the TLS Secret, the existing certificate is used.

    This covers a missing right and an immutable Secret.
    """
    kube = EmulatedKube()
    existing = shared(kube).read()
    kube.failing["update"] = refusal
    assert shared(kube, "public-api.svc").read() == existing
    kube.failing.clear()
    assert shared(kube, "public-api.svc").read() != existing


def test_a_mounted_certificate_without_a_ca_file_is_its_own_ca(tmp_path: Path) -> None:
    identity = generate_identity(HOSTS)
    with pytest.raises(ConfigurationError, match=r"tls\.crt"):
        CertificateDirectory(tmp_path).read()
    write(tmp_path, identity, with_ca=False)
    assert CertificateDirectory(tmp_path).read().ca_pem == identity.pair.certificate_pem
    write(tmp_path, identity)
    assert CertificateDirectory(tmp_path).read() == identity


def test_mismatched_pair_is_refused(tmp_path: Path) -> None:
    write(tmp_path, generate_identity(HOSTS))
    (tmp_path / "tls.key").write_text(generate_identity(HOSTS).pair.key_pem)
    with pytest.raises(ConfigurationError, match="cannot be used together"):
        ServingCertificate(CertificateDirectory(tmp_path), ManualClock())


def test_a_chain_is_put_in_order(tmp_path: Path) -> None:
    """One file with CA, key and certificate, in that order, works as tls.crt and as tls.key."""
    identity = generate_identity(HOSTS)
    pair = identity.pair
    for name in ("tls.crt", "tls.key"):
        (tmp_path / name).write_text(identity.ca_pem + pair.key_pem + pair.certificate_pem)
    found = CertificateDirectory(tmp_path).read().pair
    assert found.certificate_pem == pair.certificate_pem + identity.ca_pem
    assert found.key_pem == pair.key_pem


OTHER = generate_identity(HOSTS)
LOCKED = read_key(OTHER.pair.key_pem).private_bytes(
    Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"word")
)


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("tls.key", LOCKED.decode(), "tls.key is protected by a passphrase"),
        ("tls.key", OTHER.ca_pem, "tls.key holds no private key"),
        ("tls.crt", OTHER.pair.key_pem, "tls.crt holds no certificate"),
        ("ca.crt", OTHER.ca_pem, "ca.crt did not sign tls.crt"),
        ("ca.crt", "<html>", "ca.crt holds no certificate: it is a web page"),
        ("tls.key", None, "it holds ca.crt, tls.crt"),
    ],
    ids=["passphrase", "no key", "no certificate", "another CA", "a page", "missing"],
)
def test_the_file_at_fault_is_named(
    tmp_path: Path, name: str, content: str | None, expected: str
) -> None:
    """The error names the unusable one of tls.crt, tls.key and ca.crt, and says what is wrong."""
    write(tmp_path, generate_identity(HOSTS))
    (tmp_path / name).unlink()
    if content is not None:
        (tmp_path / name).write_text(content)
    with pytest.raises(ConfigurationError, match=expected):
        ServingCertificate(CertificateDirectory(tmp_path), ManualClock())


def test_expiry_and_a_missing_name_are_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Expiry and a missing host name are logged but not fatal; a wildcard name matches."""
    write(tmp_path, generate_identity(["*.one.svc"]))
    clock = ManualClock()
    clock.advance(100 * 365 * 86400)
    CertificateDirectory(tmp_path, ["worker.one.svc", "api.two.svc"], clock).read()
    assert "tls.crt expired on 2099-12-31" in caplog.text
    assert "tls.crt lacks api.two.svc: reissue" in caplog.text


def served_certificate(server: Server, ca_pem: str) -> bytes:
    """Return a server's certificate, verified against a CA."""
    context = ssl.create_default_context(cadata=ca_pem)
    with (
        socket.create_connection(("127.0.0.1", server.port)) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as secure,
    ):
        return secure.getpeercert(binary_form=True) or b""


class RotatingSource:
    """A fake certificate source that switches to its next certificate on each `rotate`."""

    def __init__(self, identities: list[ServingIdentity]) -> None:
        self._identities = itertools.cycle(identities)
        self.rotate()

    def rotate(self) -> None:
        """Switch to the next certificate."""
        self._identity = next(self._identities)

    def read(self) -> ServingIdentity:
        """Return the certificate."""
        return self._identity


def test_a_certificate_is_replaced_without_a_restart_unless_the_new_one_is_bad(
    tmp_path: Path,
) -> None:
    write(tmp_path, generate_identity(HOSTS))
    certificate = ServingCertificate(CertificateDirectory(tmp_path), ManualClock())
    with Server(lambda _: Response(), name="test", tls=certificate.context) as server:
        first = served_certificate(server, certificate.ca_pem)
        certificate.refresh()
        assert served_certificate(server, certificate.ca_pem) == first
        (tmp_path / "tls.crt").write_text("not a certificate")
        for _ in range(3):
            certificate.refresh()
        assert served_certificate(server, certificate.ca_pem) == first
        write(tmp_path, generate_identity(HOSTS))
        for _ in range(2):
            certificate.refresh()
        assert served_certificate(server, certificate.ca_pem) != first


DAY = 86400


def expiring(clock: ManualClock, leaf_days: int, ca_days: int = 3650) -> ServingIdentity:
    """Return a certificate and its CA, which are valid from now on for so many days."""
    now = datetime.fromtimestamp(clock.now(), UTC)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "_NOT_BEFORE", now)
        patch.setattr(certificates, "_NOT_AFTER", now + timedelta(days=ca_days))
        authority = Authority("own")
        patch.setattr(certificates, "_NOT_AFTER", now + timedelta(days=leaf_days))
        return ServingIdentity(authority.issue("worker", HOSTS), authority.certificate_pem)


@pytest.mark.parametrize(
    ("leaf_days", "ca_days", "quiet_days"), [(365, 3650, 351), (8, 3650, 6), (365, 100, 86)]
)
def test_the_coming_expiry_of_a_certificate_or_its_ca_is_reported(
    tmp_path: Path, leaf_days: int, ca_days: int, quiet_days: int
) -> None:
    """`needs_renewal` turns true 14 days before expiry, or later for a short-lived certificate."""
    clock = ManualClock()
    write(tmp_path, expiring(clock, leaf_days, ca_days))
    certificate = ServingCertificate(CertificateDirectory(tmp_path), clock)
    clock.advance(quiet_days * DAY - 1)
    assert not certificate.needs_renewal
    clock.advance(2)
    assert certificate.needs_renewal


def test_a_short_lived_certificate_does_not_hide_its_cas_expiry(tmp_path: Path) -> None:
    clock = ManualClock()
    now = datetime.fromtimestamp(clock.now(), UTC)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "_NOT_AFTER", now + timedelta(days=10))
        authority = Authority("own")
        patch.setattr(certificates, "_NOT_BEFORE", now)
        patch.setattr(certificates, "_NOT_AFTER", now + timedelta(days=1))
        pair = authority.issue("worker", HOSTS)
    write(tmp_path, ServingIdentity(pair, authority.certificate_pem))
    assert ServingCertificate(CertificateDirectory(tmp_path), clock).needs_renewal


@pytest.mark.slow
def test_a_worker_replaces_an_expired_certificate_within_seconds(tmp_path: Path) -> None:
    clock = ManualClock()
    write(tmp_path, expiring(clock, 1))
    clock.advance(2 * DAY)
    with Cluster(clock=clock) as cluster, ExitStack() as stack:
        Embedded(cluster).install()
        worker = stack.enter_context(Replica(cluster, "one", certificates=tmp_path)).worker
        cluster.settle()
        assert b"gpustack_worker_certificate_expiring 1.0" in worker._metrics.render()
        renewed = expiring(clock, 90)
        write(tmp_path, renewed)
        clock.advance(5)
        eventually(lambda: worker.ca_pem == renewed.ca_pem, "the renewed certificate is served")
        assert b"gpustack_worker_certificate_expiring 0.0" in worker._metrics.render()


def test_the_ca_is_published_before_the_certificate_is_served(tmp_path: Path) -> None:
    """One refresh publishes the CA, and the next one serves the certificate."""
    write(tmp_path, generate_identity(HOSTS))
    trusted: list[str] = []
    down = [False, True, False, False]

    def trust(ca_pem: str) -> None:
        if down.pop(0):
            raise UnreachableError("away")
        trusted.append(ca_pem)

    certificate = ServingCertificate(CertificateDirectory(tmp_path), ManualClock(), trust)
    assert trusted == [certificate.ca_pem]
    new = generate_identity(HOSTS)
    write(tmp_path, new)
    with Server(lambda _: Response(), name="test", tls=certificate.context) as server:
        for count in (1, 2):
            certificate.refresh()
            assert len(trusted) == count
            assert served_certificate(server, trusted[0])
        certificate.refresh()
        assert trusted[1:] == [new.ca_pem, new.ca_pem]
        assert served_certificate(server, new.ca_pem)


def test_no_handshake_fails_during_rotation() -> None:
    """Every connection gets a certificate with its matching key."""
    identities = [generate_identity(HOSTS) for _ in range(2)]
    bundle = "".join(each.ca_pem for each in identities)
    source = RotatingSource(identities)
    certificate = ServingCertificate(source, ManualClock())
    over = threading.Event()
    expected = [ssl.PEM_cert_to_DER_cert(each.pair.certificate_pem) for each in identities]

    def replace() -> None:
        while not over.is_set():
            source.rotate()
            for _ in range(2):
                certificate.refresh()

    with Server(lambda _: Response(), name="test", tls=certificate.context) as server:
        replacing = threading.Thread(target=replace)
        replacing.start()
        try:
            for _ in range(150):
                assert served_certificate(server, bundle) in expected
            last = served_certificate(server, bundle)
            eventually(lambda: served_certificate(server, bundle) != last, "the other certificate")
        finally:
            over.set()
            replacing.join()


def test_an_outage_keeps_the_certificate(caplog: pytest.LogCaptureFixture) -> None:
    """A failed read is logged with its detail, and a later refresh recovers."""
    kube = EmulatedKube()
    certificate = ServingCertificate(shared(kube), ManualClock())
    before = certificate.ca_pem
    kube.next_errors = [
        UnreachableError("down"),
        ForbiddenError("403", detail='cannot get resource "secrets"'),
    ]
    for _ in range(2):
        certificate.refresh()
    assert 'cannot get resource "secrets"' in caplog.text
    assert certificate.ca_pem == before
    kube.remove(SECRETS, "webhook", NAMESPACE)
    for _ in range(2):
        certificate.refresh()
    assert certificate.ca_pem != before
