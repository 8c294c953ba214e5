"""The output and errors of `gpustack-delivery manifest`."""

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import responses
import yaml

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.cli import revisions
from gpustack_delivery.httpd.certificates import Authority
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.folders import read_folder
from tests.unit.fakes import refusing_address
from tests.unit.worker.fake_hub import FakeHub


@pytest.fixture(autouse=True)
def home(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An empty home directory, with the hub clients' variables unset."""
    for name in ("HF_TOKEN", "HF_ENDPOINT", "HF_HOME", "HF_TOKEN_PATH", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    home = tmp_path_factory.mktemp("home")
    monkeypatch.setenv("HOME", str(home))
    return home


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> FakeHub:
    """Make the command use a fake hub, and return that hub."""
    hub = FakeHub()
    monkeypatch.setattr(revisions, "open_source_client", hub.open)
    return hub


def run(arguments: Sequence[str]) -> int:
    """Run `gpustack-delivery manifest` in this process, and return its exit status."""
    return main(["manifest", *arguments])


def test_the_first_request_to_a_hub_has_the_longest_timeout() -> None:
    """`manifest` allows a slow hub 120 s from the start, because it never retries a request."""
    with responses.RequestsMock() as web:
        web.get("https://mirror.example/api/models/org/model/revision/main", body=TimeoutError())
        assert run(["org/model", "--endpoint", "https://mirror.example"]) == 1
        sent: Any = web.calls[0].request
    assert sent.req_kwargs["timeout"] == (30, 120)


def test_a_folder_prints_its_digest_count_and_size(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "config.json").write_bytes(b"{}")
    (tmp_path / "notes.md").write_bytes(b"# notes")
    assert run([str(tmp_path), "--ignore", "*.md", "--lines"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "gpustack-manifest v1"
    assert lines[1].endswith(" 2 config.json")
    assert lines[2].startswith("digest sha256:")
    assert lines[3:] == ["files  1", "bytes  2"]


def test_a_stray_file_causes_a_warning_unless_it_is_ignored(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The warning goes to standard error, so that scripts still get the digest alone."""
    for name in ("config.json", ".DS_Store"):
        (tmp_path / name).write_bytes(b"{}")
    assert run([str(tmp_path), "-q"]) == 0
    out, err = capsys.readouterr()
    assert out.startswith("sha256:")
    assert err.startswith("warning: '.DS_Store' is left by")
    assert run([str(tmp_path), "-q", "--ignore", ".DS_Store"]) == 0
    assert not capsys.readouterr().err


def test_unmatched_patterns_are_reported_on_stderr(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "config.json").write_bytes(b"{}")
    assert run([str(tmp_path), "--ignore", "*.md,*.json", "-q"]) == 0
    captured = capsys.readouterr()
    assert captured.out.startswith("sha256:")
    assert captured.err == '"*.md,*.json" in ignorePatterns matches no file\n'


def test_a_folder_is_hashed_as_on_modelscope_if_that_hub_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Every file is hashed with SHA-256, and the client's metadata files are skipped."""
    (tmp_path / "config.json").write_bytes(b"{}")
    for name in (".msc", ".mdl", ".mv", "._____temp/part"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"x")
    assert run([str(tmp_path), "--hub", "modelscope", "--lines"]) == 0
    digest = hashlib.sha256(b"{}").hexdigest()
    assert capsys.readouterr().out.splitlines()[1:2] == [f"sha256:{digest} 2 config.json"]
    assert run([str(tmp_path), "--hub", "huggingface"]) == 0
    assert "files  5" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("make", "status", "message"),
    [
        (lambda folder: None, 2, "holds no file"),
        (lambda folder: (folder / "a\nb").write_bytes(b""), 1, "control character"),
        (lambda folder: (folder / "odd").symlink_to("nowhere"), 1, "cannot be read"),
        (lambda folder: folder.rmdir(), 2, "neither a folder that exists nor a repository"),
    ],
    ids=["empty", "hostile name", "unreadable", "missing"],
)
def test_an_unusable_folder_gives_a_one_line_error(
    make: object, status: int, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "model"
    folder.mkdir()
    make(folder)  # type: ignore[operator]
    assert run([str(folder)]) == status
    captured = capsys.readouterr()
    assert captured.out == ""
    assert message in captured.err
    assert captured.err.count("\n") == 1


def test_a_repository_is_listed_once_with_the_environments_token(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_secret\n")
    assert run(["org/model@v1", "--endpoint", "http://mirror", "--allow", "*.json"]) == 0
    assert hub.calls == ["resolve org/model@v1", "list org/model@cccc"]
    assert hub.tokens[0] == Token("hf_secret")
    assert hub.opened[0][1].hugging_face_endpoint == "http://mirror"
    out = capsys.readouterr().out
    assert Manifest.of(hub.entries[:1]).digest in out
    assert "hf_secret" not in out


@pytest.mark.parametrize("value", ["a\nb", "\N{SNOWMAN}", "a\x1b"])
def test_an_invalid_token_is_named_by_its_variable_and_not_shown(
    hub: FakeHub, value: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HF_TOKEN", value)
    assert run(["org/model"]) == 2
    message = "$HF_TOKEN contains invalid characters: set it again, or unset it"
    assert capsys.readouterr().err == f"gpustack-delivery manifest: {message}\n"


def test_an_unreachable_hub_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    """The error has the hub's address and the system's reason."""
    with refusing_address() as address:
        endpoint = f"http://{address}"
        assert run(["org/model", "--endpoint", endpoint]) == 1
    message = (
        f"{endpoint} org/model without a proxy: a connection that was refused "
        "(ConnectionRefusedError ECONNREFUSED); let firewall and proxy allow that host, and check "
        "--endpoint and HTTPS_PROXY"
    )
    assert capsys.readouterr().err == f"gpustack-delivery manifest: {message}\n"


def test_the_defaults_are_the_default_branch_and_anonymous_access(hub: FakeHub) -> None:
    assert run(["org/model"]) == 0
    assert hub.calls[0] == "resolve org/model@main"
    assert hub.tokens == [None, None]
    assert hub.opened[0][1].hugging_face_endpoint == "https://huggingface.co"


def test_the_hub_flag_selects_the_endpoint_branch_and_token(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    monkeypatch.setenv("MODELSCOPE_API_TOKEN", "ms_secret")
    assert run(["org/model", "--hub", "modelscope", "--endpoint", "http://mirror"]) == 0
    kind, access, _ = hub.opened[0]
    assert kind == SourceKind.MODEL_SCOPE
    assert access.model_scope_endpoint == "http://mirror"
    assert hub.calls[0] == "resolve org/model@master"
    assert hub.tokens == [Token("ms_secret")] * 2


def test_the_hub_flag_prefers_a_repository_to_a_folder(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A local folder of the same name is ignored."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "org" / "model").mkdir(parents=True)
    assert run(["org/model", "--hub", "huggingface"]) == 0
    assert hub.opened[0][0] is SourceKind.HUGGING_FACE


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["../etc"], "neither a folder"),
        (["a/b/c"], "neither a folder"),
        (["org/model@"], "names no revision after its @"),
        (["org/model@x y"], "the revision of 'org/model@x y' must be a branch"),
        (["org/model", "--allow", ""], "--allow must be 1 to 256 characters"),
        ([".", "--hub", "modelscope", "--endpoint", "http://mirror"], "omit --endpoint"),
        ([".", "--endpoint", "http://mirror"], "omit --endpoint to read the folder"),
        (["a b", "--hub", "modelscope"], "'a b' is not a repository such as"),
    ],
)
def test_a_bad_flag_is_reported_before_any_request(
    hub: FakeHub, arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(arguments) == 2
    assert message in capsys.readouterr().err
    assert hub.calls == []


@pytest.mark.parametrize(
    ("arguments", "added"),
    [
        (["gpt2"], "; 'gpt2' is not a local folder, so it was treated as a repository"),
        (["gpt2", "--hub", "huggingface"], ""),
    ],
)
def test_a_name_without_a_slash_may_be_a_mistyped_folder(
    hub: FakeHub, arguments: list[str], added: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without --hub, a hub error adds that no such folder exists, so a repository was assumed."""
    hub.down()
    assert run(arguments) == 1
    message = f"https://huggingface.co gpt2: HTTP 503{added}"
    message += "; if it persists, tell whoever runs that host"
    assert capsys.readouterr().err == f"gpustack-delivery manifest: {message}\n"


def test_the_ca_file_is_passed_to_the_connection(hub: FakeHub, tmp_path: Path) -> None:
    file = tmp_path / "ca.pem"
    pem = Authority("test").certificate_pem
    file.write_text(pem)
    assert run(["org/model", "--ca-file", str(file)]) == 0
    assert hub.opened[0][2] == pem


def test_hf_endpoint_and_stored_login_are_used(
    hub: FakeHub, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """HF_ENDPOINT and the stored `hf` token apply, unless --endpoint and HF_TOKEN override them."""
    login = home / ".cache" / "huggingface" / "token"
    login.parent.mkdir(parents=True)
    login.write_text("hf_stored\n")
    monkeypatch.setenv("HF_ENDPOINT", "https://mirror.example/")
    assert run(["org/model"]) == 0
    assert hub.opened[-1][1].hugging_face_endpoint == "https://mirror.example"
    assert hub.tokens[-1] == Token("hf_stored")
    monkeypatch.setenv("HF_TOKEN", "hf_named")
    assert run(["org/model", "--endpoint", "http://other"]) == 0
    assert hub.opened[-1][1].hugging_face_endpoint == "http://other"
    assert hub.tokens[-1] == Token("hf_named")


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("https://huggingface.co/demo/model", "demo/model"),
        ("https://huggingface.co/demo/model/tree/v1", "demo/model@v1"),
        ("https://huggingface.co/demo/model.git", "demo/model"),
        ("https://www.modelscope.cn/models/demo/model", "demo/model --hub modelscope"),
        ("https://huggingface.co/", "OWNER/NAME or"),
    ],
)
def test_the_error_for_a_pasted_url_suggests_the_repository_name(
    hub: FakeHub, url: str, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([url]) == 2
    assert f"write {name}" in capsys.readouterr().err


def test_machine_readable_output(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """-q prints only the digest; JSON and YAML use the field names of the status."""
    (tmp_path / "config.json").write_bytes(b"{}")
    digest = Manifest.of(read_folder(tmp_path, Patterns())).digest
    assert run([str(tmp_path), "-q"]) == 0
    assert capsys.readouterr().out == f"{digest}\n"
    numbers = {"manifestDigest": digest, "fileCount": 1, "sizeBytes": 2}
    assert run([str(tmp_path), "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out) == numbers
    assert run([str(tmp_path), "-o", "yaml", "--lines"]) == 0
    (file,) = yaml.safe_load(capsys.readouterr().out)["files"]
    assert file["path"] == "config.json"
    assert file["sizeBytes"] == 2


def test_a_folder_with_too_many_files_gets_no_digest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("gpustack_delivery.api_types.patterns.MAX_FILES", 2)
    for name in "abc":
        (tmp_path / name).write_text(name)
    assert main(["manifest", str(tmp_path)]) == 1
    assert "over 2 files are selected" in capsys.readouterr().err
    assert main(["manifest", str(tmp_path), "--ignore", "c"]) == 0
