"""Tests each use of a private name of CPython or of a library.

tests/unit/host/test_hashing.py tests `_hashlib`,
tests/unit/cli/test_command_line.py tests `_actions`,
tests/emulator/test_clock.py tests `_waiters`, and
tests/suite/test_cluster_runs.py tests `_split_scope`.
"""

import re
import socket
import ssl
import tomllib
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import Mock

import pytest
import urllib3

from gpustack_delivery.net import connections, tls_records
from gpustack_delivery.net.http import Http
from gpustack_delivery.net.tls_records import TlsRecords
from gpustack_delivery.terminal import Parser
from tests.repository.tree import ROOT
from tests.unit.net.helpers import call_and_stream, get, read_all
from tests.unit.net.test_body_reader import connect, on_the_fast_path
from tests.unit.origin import Origin, tls_context_and_ca


def test_urllib3_is_bounded_at_the_tested_minor_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (requirement,) = [one for one in project["dependencies"] if one.startswith("urllib3")]
    lock = (ROOT / "requirements" / "dev.lock").read_text()
    major, minor = re.search(r"^urllib3==(\d+)\.(\d+)", lock, re.MULTILINE).groups()
    assert requirement.endswith(f",<{major}.{int(minor) + 1}")


def test_only_new_conn_overrides_a_private_name_of_urllib3() -> None:
    theirs = dir(urllib3.connection.HTTPSConnection("127.0.0.1"))
    ours = {*vars(connections._TrackedConnection), *vars(connections._TlsConnection)}
    overridden = {name for name in ours.intersection(theirs) if re.match("_[a-z]", name)}
    assert overridden == {"_new_conn"}


@pytest.fixture
def https() -> Iterator[tuple[Http, Origin]]:
    """Yield a client, and a TLS server that it trusts."""
    context, ca_pem = tls_context_and_ca()
    with (
        Origin(lambda _, wire: wire.respond(200, b"body"), tls=context) as origin,
        closing(Http(ca_pem=ca_pem, environment={})) as http,
    ):
        yield http, origin


@call_and_stream
def test_urllib3_connects_through_our_function(https, via, monkeypatch) -> None:
    """If urllib3 stopped calling `_new_conn`, it would connect by itself, without any error."""
    http, origin = https
    open_connection = Mock(wraps=connections.open_connection)
    monkeypatch.setattr(connections, "open_connection", open_connection)
    assert get(http, via, origin.url) == b"body"
    open_connection.assert_called_once()
    assert open_connection.call_args.args[0] == ("127.0.0.1", origin.port)


@on_the_fast_path
def test_a_download_reads_many_tls_records_at_once(https) -> None:
    """This detects a Python on which downloads silently fall back to one record per read."""
    http, origin = https
    with closing(http.stream(origin.url)) as stream:
        assert isinstance(stream._reader._records, TlsRecords)
        assert read_all(stream) == b"body"


@pytest.mark.parametrize(
    ("name", "value"), [("_NEWEST_PYTHON", (3, 10)), ("_ssl", None), ("_SOCKET_TYPE", None)]
)
def test_a_download_falls_back_on_an_unknown_python(https, name, value, monkeypatch) -> None:
    http, origin = https
    monkeypatch.setattr(tls_records, name, value)
    monkeypatch.setattr(tls_records, "_openssl", tls_records._load())
    with closing(http.stream(origin.url)) as stream:
        assert stream._reader._records is None
        assert read_all(stream) == b"body"


@on_the_fast_path
@pytest.mark.parametrize("field", [0, 1, 2], ids=["socket", "pointer", "context"])
def test_a_struct_with_an_unexpected_field_is_not_used(field, monkeypatch) -> None:
    real = tls_records._SocketFields

    class Changed(real):
        @classmethod
        def from_address(cls, address: int) -> list[int | None]:
            fields = list(real.from_address(address))
            fields[field] = None
            return fields

    server, client = connect(ssl.TLSVersion.TLSv1_3)
    with server, client:
        assert TlsRecords.of(client) is not None
        monkeypatch.setattr(tls_records, "_SocketFields", Changed)
        assert TlsRecords.of(client) is None


def test_a_struct_that_is_too_small_is_not_read(monkeypatch) -> None:
    class Unreadable(tls_records._SocketFields):
        from_address = Mock()

    monkeypatch.setattr(tls_records, "_SocketFields", Unreadable)
    monkeypatch.setattr(tls_records, "_SOCKET_TYPE", object)
    assert TlsRecords.of(Mock(_sslobj=object())) is None
    Unreadable.from_address.assert_not_called()


def test_a_socket_without_sslobj_gets_no_record_reader() -> None:
    with socket.socket() as plain:
        plain.settimeout(20)
        assert TlsRecords.of(plain) is None


def test_flags_may_stand_between_positional_values() -> None:
    """`Parser` accepts `a --quiet b`, for which it relies on a private attribute of argparse."""
    parser = Parser()
    parser.add_argument("names", nargs="*")
    parser.add_argument("--quiet", action="store_true")
    assert parser.read(["a", "--quiet", "b"]).names == ["a", "b"]
