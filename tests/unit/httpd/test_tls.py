"""HTTPS, certificates and failed handshakes."""

import http.client
import ipaddress
import ssl
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from cryptography import x509

from emulator import certificates
from gpustack_delivery.httpd import FileSlice, Request, Response, Server, ServerLimits
from gpustack_delivery.httpd.certificates import Authority, self_signed, server_context
from tests.unit.httpd.conftest import GET, TIMEOUT_SECONDS, open_socket, read_all


@pytest.fixture(scope="module")
def authority() -> Authority:
    """Return the CA that issues server certificates."""
    return Authority("test-ca")


@pytest.fixture(scope="module")
def clients() -> certificates.Authority:
    """Return the CA that issues client certificates."""
    return certificates.Authority("clients")


def whoami(request: Request) -> Response:
    """Respond with the common name of the client's certificate."""
    if request.client_certificate is None:
        return Response(200, [], b"anonymous")
    (((_, name),),) = request.client_certificate["subject"]
    return Response(200, [], name.encode())


@pytest.fixture
def server(authority: Authority, clients: certificates.Authority) -> Iterator[Server]:
    """Serve `whoami` over TLS, with optional client certificates."""
    pair = authority.issue("server", ["127.0.0.1", "localhost"])
    tls = server_context(pair, client_ca=clients.certificate_pem)
    with Server(whoami, name="tls", tls=tls) as running:
        yield running


def get(server: Server, context: ssl.SSLContext) -> bytes:
    """Return the body of `GET /`."""
    with closing(
        http.client.HTTPSConnection(
            "127.0.0.1", server.port, timeout=TIMEOUT_SECONDS, context=context
        )
    ) as connection:
        connection.request("GET", "/")
        return connection.getresponse().read()


def client_context(
    authority: Authority, pair: certificates.KeyPair | None = None
) -> ssl.SSLContext:
    """Return a client's context that trusts the authority, with a certificate if given."""
    context = ssl.create_default_context(cadata=authority.certificate_pem)
    if pair is not None:
        pair.present(context)
    return context


def test_client_certificate_is_verified_and_optional(
    server: Server, authority: Authority, clients: certificates.Authority
) -> None:
    assert server.url == f"https://127.0.0.1:{server.port}"
    assert get(server, client_context(authority)) == b"anonymous"
    pair = clients.issue("ann", client=True)
    assert get(server, client_context(authority, pair)) == b"ann"


def test_foreign_client_certificate_is_refused(server: Server, authority: Authority) -> None:
    foreign = certificates.Authority("other").issue("ann", client=True)
    with pytest.raises((ssl.SSLError, ConnectionError, http.client.RemoteDisconnected)):
        get(server, client_context(authority, foreign))
    assert get(server, client_context(authority)) == b"anonymous"


def test_a_server_certificate_does_not_authenticate_a_client(
    server: Server, authority: Authority, clients: certificates.Authority
) -> None:
    wrong = clients.issue("ann", ["localhost"])
    with pytest.raises((ssl.SSLError, ConnectionError, http.client.RemoteDisconnected)):
        get(server, client_context(authority, wrong))


def test_self_signed_is_trusted_as_itself() -> None:
    pair = self_signed(["127.0.0.1"])
    with Server(whoami, name="self", tls=server_context(pair)) as server:
        assert get(server, ssl.create_default_context(cadata=pair.certificate_pem)) == b"anonymous"
        other = self_signed(["localhost"])
        with pytest.raises(ssl.SSLCertVerificationError):
            get(server, ssl.create_default_context(cadata=other.certificate_pem))
    with pytest.raises(ValueError, match="at least one host"):
        self_signed([])


def test_subject_alternative_names_have_the_right_type(authority: Authority) -> None:
    pair = authority.issue("server", ["10.0.0.1", "::1", "*.svc", "localhost"])
    certificate = x509.load_pem_x509_certificate(pair.certificate_pem.encode())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["*.svc", "localhost"]
    assert names.get_values_for_type(x509.IPAddress) == [
        ipaddress.ip_address("10.0.0.1"),
        ipaddress.ip_address("::1"),
    ]


def test_a_private_key_appears_in_no_repr_and_leaves_no_file(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def forbidden() -> int:
        raise PermissionError

    monkeypatch.setattr("gpustack_delivery.httpd.certificates._memory_file", forbidden)
    pair = authority.issue("server", ["localhost"])
    assert "PRIVATE" not in repr(pair)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    server_context(pair)
    assert list(tmp_path.iterdir()) == []


def test_a_server_starts_without_a_usable_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "absent"))
    pair = self_signed(["127.0.0.1"])
    trusting = ssl.create_default_context(cadata=pair.certificate_pem)
    with Server(lambda _: Response(204), name="tls", tls=server_context(pair)) as server:
        connection = http.client.HTTPSConnection("127.0.0.1", server.port, context=trusting)
        with closing(connection):
            connection.request("GET", "/")
            assert connection.getresponse().status == 204


def test_old_tls_is_refused(server: Server, authority: Authority) -> None:
    context = client_context(authority)
    context.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.warns(DeprecationWarning, match="TLSv1 is deprecated"):
        context.minimum_version = ssl.TLSVersion.TLSv1
    with pytest.warns(DeprecationWarning, match="TLSv1_1 is deprecated"):
        context.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises((ssl.SSLError, ConnectionError)):
        get(server, context)


def test_only_http_1_1_is_negotiated(server: Server, authority: Authority) -> None:
    context = client_context(authority)
    context.set_alpn_protocols(["h2", "http/1.1"])
    with (
        open_socket(server) as sock,
        context.wrap_socket(sock, server_hostname="127.0.0.1") as secure,
    ):
        assert secure.selected_alpn_protocol() == "http/1.1"


def test_plain_http_to_a_tls_port_gets_an_explanation(server: Server) -> None:
    with open_socket(server) as sock:
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        response = read_all(sock)
    assert response.startswith(b"HTTP/1.1 400 ")
    assert response.endswith(b"this port speaks HTTPS\n")


def test_silent_handshakes_block_nobody(server: Server, authority: Authority) -> None:
    silent = [open_socket(server) for _ in range(30)]
    try:
        silent[0].sendall(b"\x16\x03\x01")  # the beginning of a handshake, and no more
        assert get(server, client_context(authority)) == b"anonymous"
        server.stop(drain_seconds=TIMEOUT_SECONDS * 100)
        for sock in silent:
            read_all(sock)
    finally:
        for sock in silent:
            sock.close()


def test_an_invalid_handshake_ends_only_its_connection(
    server: Server, authority: Authority
) -> None:
    with open_socket(server) as sock:
        sock.sendall(b"\x00" * 600)
        read_all(sock)
    assert get(server, client_context(authority)) == b"anonymous"


def test_a_file_slice_arrives_whole_over_tls(authority: Authority, tmp_path: Path) -> None:
    path = tmp_path / "file"
    content = bytes(range(256)) * 5000
    path.write_bytes(content)
    tls = server_context(authority.issue("server", ["127.0.0.1"]))
    size = len(content)

    def handler(_: Request) -> Response:
        return Response(200, [], FileSlice(path.open("rb"), 7, size - 9))

    with Server(handler, name="tls", tls=tls) as server:
        assert get(server, client_context(authority)) == content[7:-2]


def test_a_client_that_stops_reading_a_file_is_dropped(tmp_path: Path) -> None:
    """The write timeout ends a file response over TLS, and `ssl` does not retry the write."""
    file = (tmp_path / "file").open("w+b")
    size = 64 << 20
    done = threading.Event()
    file.truncate(size)
    response = Response(200, [], FileSlice(file, 0, size), done=done.set)
    pair = self_signed(["localhost"])
    limits = ServerLimits(write_seconds=0.2)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    with (
        Server(lambda _: response, name="tls", tls=server_context(pair), limits=limits) as server,
        client.wrap_socket(open_socket(server)) as sock,
    ):
        sock.sendall(GET)
        assert done.wait(TIMEOUT_SECONDS)
