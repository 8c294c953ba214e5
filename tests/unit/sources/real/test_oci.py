"""The OCI client against real registries, with artifacts that the real `oras` pushes."""

import json
from pathlib import Path

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.patterns import EVERYTHING, FileSelection
from gpustack_delivery.api_types.sources.registries import LOGIN
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.net.http import Http, TransportError
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.oci import Registries
from tests.servers import Registry, TokenService
from tests.unit.net.helpers import read_all, reason_of

pytestmark = pytest.mark.needs("registry", "minio")

FILES = {"config.json": b"{}\n", "sub/weights.bin": b"weights"}


def login(registry: Registry, user: str = "team-a") -> Token | None:
    return LOGIN.read(registry.secret(user), f"{registry.address}/any")


def test_a_resolved_digest_keeps_its_files_when_the_tag_moves(
    basic_registry: Registry, http: Http
) -> None:
    hub = Registries(basic_registry.entry, http)
    token = login(basic_registry)
    repository = basic_registry.push("team-a/moving:v1", FILES | {"empty": b""})[:-3]
    commit = hub.resolve(repository, "v1", token)
    basic_registry.push("team-a/moving:v1", {"other": b"x"})
    assert hub.resolve(repository, "v1", token) != commit == hub.resolve(repository, commit, token)
    files = hub.list_tree(repository, commit, token, FileSelection())
    assert {file.path for file in files} == {*FILES, "empty"}
    hub.prove(repository, commit, files, token)
    assert reason_of(hub.resolve, repository, "v2", token) is ResolutionReason.REVISION_NOT_FOUND
    assert (
        reason_of(hub.probe, repository, commit, None, EVERYTHING) is ResolutionReason.ACCESS_DENIED
    )


def test_a_model_pack_is_read_and_a_folder_refused(
    basic_registry: Registry, http: Http, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    notes = {"sub/weights.bin": {"org.cncf.model.filepath": "model.safetensors"}}
    (tmp_path / "notes.json").write_text(json.dumps(notes))
    raw = "sub/weights.bin:application/vnd.cncf.model.weight.v1.raw"
    packed = basic_registry.push(
        "team-a/pack:v1", FILES, raw, f"--annotation-file={tmp_path}/notes.json"
    )
    folder = basic_registry.push("team-a/folder:v1", FILES, "sub")
    (tmp_path / "config.json").write_text(basic_registry.secret("team-a")[".dockerconfigjson"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DOCKER_CONFIG", str(tmp_path))
        flags = ["--lines", "--endpoint", basic_registry.entry]
        assert main(["manifest", f"oci://{packed}", *flags]) == 0
        assert " 7 model.safetensors\n" in capsys.readouterr().out
        assert main(["pull", f"oci://{packed}", str(tmp_path / "pulled"), *flags[1:]]) == 0
        assert (tmp_path / "pulled" / "model.safetensors").read_bytes() == b"weights"
        assert main(["manifest", f"oci://{folder}", *flags]) == 1
        assert "'sub' is an archive; push each file as a layer" in capsys.readouterr().err


def test_an_expired_token_is_renewed(registry: Registry, tokens: TokenService, http: Http) -> None:
    repository = registry.push("public/expiring:v1", FILES)[:-3]
    hub = Registries(registry.entry, http)
    asked = len(tokens.server.seen)
    commit = hub.resolve(repository, "v1", None)
    url = hub.file_url(
        repository, commit, hub.list_tree(repository, commit, None, FileSelection())[1]
    )
    signer = hub.signer(repository, None)
    assert read_all(http.stream(url, token=signer)) == b"weights"
    assert len(tokens.server.seen) == asked + 1
    expired = tokens.token({"public/expiring": ["pull"]}, seconds=-3600)
    signer._authorization = "Bearer", Token(expired)
    assert read_all(http.stream(url, token=signer)) == b"weights"
    assert len(tokens.server.seen) == asked + 2


def test_token_and_storage_hosts_are_called_only_if_the_setting_names_them(
    registry: Registry, tokens: TokenService, http: Http
) -> None:
    repository = registry.push("team-a/bounds:v1", FILES)[:-3]
    token = login(registry)
    service, storage = registry.hosts
    asked = len(tokens.server.seen)
    with pytest.raises(SourceError, match=f"token service is at another host.* host={service} "):
        Registries(f"http://{registry.address}", http).resolve(repository, "v1", token)
    assert len(tokens.server.seen) == asked

    hub = Registries(f"http://{registry.address} host={service}", http)
    commit = hub.resolve(repository, "v1", token)
    files = hub.list_tree(repository, commit, token, FileSelection())
    with pytest.raises(SourceError, match=f"storage is at another host.* host={storage} "):
        hub.prove(repository, commit, files, token)
    with pytest.raises(TransportError, match=f"adds host={storage} "):
        http.stream(hub.file_url(repository, commit, files[0]), token=hub.signer(repository, token))


def test_another_user_can_neither_read_a_model_nor_claim_its_blobs(
    registry: Registry, http: Http
) -> None:
    private, own = (registry.push(f"team-{n}/private:v1", {"w": n.encode()})[:-3] for n in "ab")
    hub = Registries(registry.entry, http)
    other = login(registry, "team-b")
    files = hub.list_tree(private, "v1", login(registry), FileSelection())
    assert reason_of(hub.resolve, private, "v1", other) is ResolutionReason.ACCESS_DENIED
    with pytest.raises(SourceError, match="the repository lacks the blob of 'w'"):
        hub.prove(own, "v1", files, other)
