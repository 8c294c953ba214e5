"""Errors about an unusable kubeconfig name file and field, and never the token."""

import base64
import errno
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
)

from gpustack_delivery.api_types.resources import CONFIG_MAPS
from gpustack_delivery.errors import ConfigurationError, UnreachableError
from gpustack_delivery.httpd.certificates import Authority
from gpustack_delivery.httpd.pem import read_key
from gpustack_delivery.kube.client import KubeClient, connect
from gpustack_delivery.kube.identity import Kubeconfig
from tests.unit.api_types.wrong_values import variants
from tests.unit.fakes import refusing_address
from tests.unit.host.test_paths import fail

TOKEN = "canary-4711"
WRONG: tuple[object, ...] = (None, 5, "", "no such \N{SNOWMAN}\n", [], [5], {}, {"name": 5}, True)


@pytest.fixture(scope="module")
def good() -> Iterator[dict[str, Any]]:
    """Yield a valid kubeconfig whose server and proxy refuse connections."""
    pem = base64.b64encode(Authority("test").certificate_pem.encode()).decode()
    with refusing_address() as server, refusing_address() as proxy:
        cluster = {
            "server": f"https://{server}",
            "certificate-authority-data": pem,
            "tls-server-name": "api",
            "proxy-url": f"http://{proxy}",
        }
        yield {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": cluster}],
            "users": [{"name": "u", "user": {"token": TOKEN}}],
        }


def refusal(path: str) -> str:
    """Return the error message for an invalid kubeconfig, after checking that it has no token."""
    with pytest.raises(ConfigurationError) as caught:
        connect(path)
    message = str(caught.value)
    assert message.startswith("the kubeconfig ")
    assert TOKEN not in message + caught.value.detail
    return message


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda path: None, "does not exist"),
        (lambda path: path.mkdir(), "is a folder"),
        (lambda path: path.write_text(""), "is empty"),
        (lambda path: path.write_text("a: [\n"), "is not YAML (line 2)"),
        (lambda path: path.write_text("a: " + "[" * 500 + "]" * 500), "is not YAML"),
        (lambda path: path.write_bytes("kind: Config".encode("utf-16")), "is not UTF-8"),
        (lambda path: path.write_text("just words"), "is not a kubeconfig"),
        (lambda path: path.write_bytes(b"PK\x03\x04"), "it is packed with ZIP"),
        (lambda path: path.write_bytes(base64.encodebytes(b"apiVersion: v1")), "still in base64"),
        (lambda path: path.write_text("kind: Secret"), "its `kind` is not Config"),
        (lambda path: path.write_text("clusters: []"), "has no `current-context`"),
        (lambda path: path.symlink_to(path), "cannot be read: Too many levels"),
    ],
)
def test_an_unreadable_file_is_named(
    make: Callable[[Path], object], message: str, tmp_path: Path
) -> None:
    path = tmp_path / "\N{GREEK SMALL LETTER KAPPA}ube config"
    make(path)
    found = refusal(str(path))
    assert str(path) in found
    assert message in found


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"current-context": "other"}, "no entry 'other' among its `contexts`"),
        ({"clusters": []}, "no entry 'c' among its `clusters`"),
        ({"contexts": 5}, "at `contexts`: it must be a list"),
        ({"contexts": [{}]}, "at `contexts[0]`: it must have a name"),
        ({"clusters": [{"name": "c", "cluster": {}}]}, "`server` of the cluster 'c'"),
        ({"clusters": [{"name": "c", "cluster": {"server": "host"}}]}, "an absolute http or https"),
        (
            {"users": [{"name": "u", "user": {"client-key-data": "abc", "token": TOKEN}}]},
            "`client-key-data`: it must be base64",
        ),
        (
            {"users": [{"name": "u", "user": {"client-certificate": "gone.crt"}}]},
            "names a `client-certificate` that is not a file",
        ),
    ],
)
def test_a_wrong_entry_is_named(
    changes: dict[str, object], message: str, good: dict[str, Any], tmp_path: Path
) -> None:
    path = tmp_path / "config"
    path.write_text(yaml.safe_dump(good | changes))
    assert message in refusal(str(path))


@pytest.mark.parametrize("key", ["client-certificate", "tokenFile"])
def test_the_error_names_a_file_in_an_inaccessible_folder(key, good, tmp_path, monkeypatch):
    """If a kubeconfig refers to an unreadable file, the error gives its key, path and cause.

    A kubeconfig that was copied from root may still name files in root's home.
    """
    closed = tmp_path / "closed/file"
    fail(monkeypatch, "stat", closed, errno.EACCES)
    path = tmp_path / "config"
    path.write_text(yaml.safe_dump(good | {"users": [{"name": "u", "user": {key: str(closed)}}]}))
    assert f"`{key}` that cannot be read: {closed}: Permission denied" in refusal(str(path))


def test_any_wrong_value_anywhere_is_used_or_refused(good: dict[str, Any], tmp_path: Path) -> None:
    """A wrong value raises only ConfigurationError, which never quotes the token."""
    path = tmp_path / "config"
    refused: list[tuple[object, ConfigurationError]] = []
    for place, body in variants(good, WRONG):
        path.write_text(json.dumps(body))
        try:
            connect(str(path)).close()
        except ConfigurationError as error:
            refused.append((place, error))
    assert len(refused) > 60
    for where, refusal_there in refused:
        assert str(path) in str(refusal_there), where
        assert TOKEN not in str(refusal_there) + refusal_there.detail, where


def test_several_files_are_one_kubeconfig(good: dict[str, Any], tmp_path: Path) -> None:
    """A list of kubeconfig files is merged; a missing file is skipped, and an invalid one named."""
    first = tmp_path / "first"
    second = tmp_path / "second"
    first.write_text(yaml.safe_dump({"users": good["users"], "clusters": {}}))
    second.write_text(yaml.safe_dump({key: good[key] for key in good if key != "users"}))
    named = os.pathsep.join([str(tmp_path / "none"), str(first), str(second)])
    connect(named).close()
    first.write_text(yaml.safe_dump({"users": 5}))
    assert f"{first} is wrong at `users`" in refusal(named)


def test_an_unreachable_server_is_named(good: dict[str, Any], tmp_path: Path) -> None:
    """The message has host, port and the system's error."""
    with refusing_address() as address:
        cluster = {"server": f"https://{address}"}
        path = tmp_path / "config"
        path.write_text(yaml.safe_dump(good | {"clusters": [{"name": "c", "cluster": cluster}]}))
        kube: KubeClient = connect(str(path))
        with pytest.raises(
            UnreachableError, match=f"at {address} does not answer: Connection refused"
        ):
            kube.get(CONFIG_MAPS, "a", "ns")
        kube.close()


def with_user(good: dict[str, Any], path: Path, user: dict[str, Any]) -> str:
    """Write the valid kubeconfig with its user's credentials replaced; return its path."""
    path.write_text(yaml.safe_dump(good | {"users": [{"name": "u", "user": user}]}))
    return str(path)


@pytest.mark.parametrize("end", ["", "\n", "\r\n", " \n\n"])
@pytest.mark.parametrize("key", ["token", "tokenFile"])
def test_trailing_whitespace_is_stripped_from_a_token(
    end: str, key: str, good: dict[str, Any], tmp_path: Path
) -> None:
    (tmp_path / "tok").write_text(TOKEN + end)
    value = TOKEN + end if key == "token" else "tok"
    user = {key: value}
    identity = Kubeconfig(with_user(good, tmp_path / "config", user))
    assert identity.authorization().reveal() == f"Bearer {TOKEN}"


def test_a_token_file_may_have_a_byte_order_mark_but_no_other_encoding(good, tmp_path):
    token = tmp_path / "tok"
    path = with_user(good, tmp_path / "config", {"tokenFile": "tok"})
    token.write_text(f"{TOKEN}\r\n", "utf-8-sig")
    assert Kubeconfig(path).authorization().reveal() == f"Bearer {TOKEN}"
    token.write_text(f"{TOKEN}\r\n", "utf-16")
    assert f"the `tokenFile` {token}, which is not UTF-8" in refusal(path)


@pytest.mark.parametrize("odd", ["\n", "\r", "\0", "\ufeff", "\N{EM DASH}", "\x7f"])
def test_an_invalid_token_is_rejected_and_not_quoted(
    odd: str, good: dict[str, Any], tmp_path: Path
) -> None:
    """A token that is no valid HTTP header value is an error; a reload keeps the previous token."""
    path = tmp_path / "config"
    token = tmp_path / "tok"
    token.write_text(f"a{odd}{TOKEN}")
    assert "not a valid header" in refusal(with_user(good, path, {"tokenFile": "tok"}))
    token.write_text(TOKEN)
    identity = Kubeconfig(str(path))
    token.write_text(f"a{odd}{TOKEN}")
    assert identity.reload() is False
    assert identity.authorization().reveal() == f"Bearer {TOKEN}"


def test_a_missing_credential_plugin_is_named(
    good: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The message has the install hint, and there is no anonymous fallback."""
    plugin = {"apiVersion": "client.authentication.k8s.io/v1", "command": "no-such-authenticator"}
    path = tmp_path / "config"
    message = refusal(with_user(good, path, {"exec": plugin}))
    assert "needs the credential plugin 'no-such-authenticator', which is not installed" in message
    hinted = plugin | {"installHint": "Get it\nfrom example.com"}
    found = refusal(with_user(good, path, {"exec": hinted}))
    assert message.rpartition(":")[0] in found
    assert found.endswith("Get it from example.com")
    assert not caplog.records


def test_a_credential_plugins_error_is_reported(good: dict[str, Any], tmp_path: Path) -> None:
    """The message ends with the plugin's standard error."""
    program = tmp_path / "login"
    program.write_text("#!/bin/sh\necho log in first >&2\nexit 3\n")
    program.chmod(0o755)
    plugin = {"apiVersion": "client.authentication.k8s.io/v1", "command": "./login"}
    message = refusal(with_user(good, tmp_path / "config", {"exec": plugin}))
    assert "'./login', which gave no credential: " in message
    assert message.endswith("log in first")


def test_a_context_can_be_chosen(good: dict[str, Any], tmp_path: Path) -> None:
    """The chosen context supplies the namespace, and an unknown one is an error."""
    path = tmp_path / "config"
    other = {"cluster": "c", "user": "u", "namespace": "team-a"}
    content = {"contexts": [*good["contexts"], {"name": "other", "context": other}]}
    path.write_text(yaml.safe_dump(good | content))
    assert connect(str(path)).namespace == "default"
    assert connect(str(path), context="other").namespace == "team-a"
    with pytest.raises(ConfigurationError, match="no entry 'missing' among its `contexts`"):
        connect(str(path), context="missing")


def test_a_context_may_have_no_user_or_no_credentials(good: dict[str, Any], tmp_path: Path) -> None:
    context = {"name": "c", "context": {"cluster": "c"}}
    (tmp_path / "none").write_text(yaml.safe_dump(good | {"users": [], "contexts": [context]}))
    assert not Kubeconfig(str(tmp_path / "none")).authorization()
    assert not Kubeconfig(with_user(good, tmp_path / "config", {})).authorization()


def test_the_first_current_context_wins(good: dict[str, Any], tmp_path: Path) -> None:
    other = {
        "current-context": "other",
        "contexts": [{"name": "other", "context": {"cluster": "other"}}],
        "clusters": [{"name": "other", "cluster": {"server": "https://other.example"}}],
    }
    paths = [tmp_path / name for name in "abcd"]
    for path, content in zip(paths, (None, {"current-context": ""}, good, other), strict=True):
        path.write_text(yaml.safe_dump(content) if content else "")
    identity = Kubeconfig(os.pathsep.join(map(str, paths)))
    assert identity.server == good["clusters"][0]["cluster"]["server"]


@pytest.mark.parametrize(
    "save",
    [
        lambda content: yaml.safe_dump(content, line_break="\r\n").encode("utf-8-sig"),
        lambda content: json.dumps(content, indent="\t").encode("utf-8-sig"),
        lambda content: yaml.safe_dump(content).encode() + b"---\n",
        lambda content: json.dumps(content, indent="\t").encode(),
    ],
)
def test_null_fields_and_token_files_are_read_as_kubectl_reads_them(
    save: Callable[[object], bytes], good: dict[str, Any], tmp_path: Path
) -> None:
    (tmp_path / "tok").write_text(TOKEN)
    user = {"token": "stale", "tokenFile": "tok", "client-key-data": None}
    users = [{"name": "u", "user": user}, {"name": "unused", "user": None}]
    (tmp_path / "config").write_bytes(save(good | {"users": users}))
    assert Kubeconfig(str(tmp_path / "config")).authorization().reveal() == f"Bearer {TOKEN}"


def test_impersonation_is_refused(good: dict[str, Any], tmp_path: Path) -> None:
    """Ignoring `as` would act with more rights than kubectl does."""
    path = with_user(good, tmp_path / "config", {"token": TOKEN, "as": "viewer"})
    assert "sets `as`, but impersonation is not supported" in refusal(path)


PAIR = Authority("clients").issue("user", ["user"])
LOCKED = read_key(PAIR.key_pem).private_bytes(
    Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"word")
)


def with_files(good: dict[str, Any], folder: Path, files: dict[str, bytes]) -> str:
    """Write a kubeconfig that names a CA, a certificate and a key; `files` replace good ones."""
    pem = PAIR.certificate_pem.encode()
    for name, content in ({"ca": pem, "crt": pem, "key": PAIR.key_pem.encode()} | files).items():
        (folder / name).write_bytes(content)
    cluster = {"server": good["clusters"][0]["cluster"]["server"], "certificate-authority": "ca"}
    named = {
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "u", "user": {"client-certificate": "crt", "client-key": "key"}}],
    }
    (folder / "config").write_text(json.dumps(good | named))
    return str(folder / "config")


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("key", LOCKED, "without a passphrase"),
        ("key", PAIR.certificate_pem.encode(), "`client-key`"),
        ("key", Authority("other").issue("a", ["a"]).key_pem.encode(), "not a matching pair"),
        ("crt", b"", "`client-certificate`"),
        ("ca", b"<html>", "`certificate-authority` that is not PEM"),
        ("ca", PAIR.certificate_pem.encode("utf-16"), "not PEM in UTF-8"),
    ],
    ids=["passphrase", "no key", "another key", "empty", "a page", "UTF-16"],
)
def test_an_unusable_certificate_is_named(
    good: dict[str, Any], tmp_path: Path, name: str, content: bytes, cause: str
) -> None:
    """Loading a kubeconfig with a bad key, certificate or CA fails with the field and the cause.

    If that were left to the first connection, OpenSSL would prompt or blame the server.
    """
    path = with_files(good, tmp_path, {name: content})
    message = refusal(path)
    assert path in message
    assert cause in message


def test_certificates_saved_on_windows_are_used_in_place(
    good: dict[str, Any], tmp_path: Path
) -> None:
    """The files are read at each connection, so their rotation is picked up."""
    texts = {
        "ca": f"# Företag\n{PAIR.certificate_pem}",
        "crt": PAIR.certificate_pem,
        "key": PAIR.key_pem,
    }
    files = {name: text.replace("\n", "\r\n").encode("utf-8-sig") for name, text in texts.items()}
    options = Kubeconfig(with_files(good, tmp_path, files)).pool.connection_pool_kw
    used = [options[name] for name in ("ca_certs", "cert_file", "key_file")]
    assert used == [str(tmp_path / name) for name in files]
