"""The corrections that are suggested for a pasted model URL, or for a model's files, work."""

import json
import re
import shlex

import pytest

from emulator.hubs import HuggingFaceHub, Status
from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.decisions.admission import validate_artifact
from gpustack_delivery.terminal import write_data

GGUF = ["m-F16.gguf", "m-BF16.gguf", "m-q6_k.gguf", "m-q6_k_l.gguf", "a [1].gguf"]
FOLDER = ["Q8_0/m-Q8_0-00001-of-00002.gguf", "Q8_0/m-Q8_0-00002-of-00002.gguf"]
ALL = GGUF + FOLDER
SHARDS = ["model-00001-of-00003.safetensors", "model-00002-of-00003.safetensors"]
INDEX = "model.safetensors.index.json"


@pytest.fixture
def hub(monkeypatch, tmp_path):
    """An emulated Hugging Face hub that HF_ENDPOINT points to."""
    hub = HuggingFaceHub().start()
    monkeypatch.setenv("HF_ENDPOINT", hub.url)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    monkeypatch.delenv("HF_TOKEN", raising=False)
    monkeypatch.chdir(tmp_path)
    yield hub
    hub.stop()


def denial(pasted):
    source = {"huggingFace": {"repository": pasted, "revision": "main"}}
    (found,) = validate_artifact({"source": source}, image_volumes=True)
    return found.message


@pytest.mark.parametrize(
    ("pasted", "revision", "meant"),
    [
        ("hf://acme/m", "main", ALL),
        ("hf://acme/m:COMMIT", "COMMIT", ALL),
        ("hf://acme/m@COMMIT/m-F16.gguf", "COMMIT", ["m-F16.gguf"]),
        ("hf://acme/m@refs/pr/1/Q8_0", "refs/pr/1", FOLDER),
        ("hf://acme/m/Q8_0/", "main", FOLDER),
        ("huggingface://acme/m/m-F16.gguf", "main", ["m-F16.gguf"]),
        ("acme/m:v2", "v2", ALL),
        ("acme/m:F16", "main", ["m-F16.gguf"]),
        ("acme/m:Q6_K", "main", ["m-q6_k.gguf"]),
        ("ollama run hf.co/acme/m:q8_0", "main", FOLDER),
        ("hf download acme/m --revision=v2", "v2", ALL),
        ("git clone -b v2 https://huggingface.co/acme/m", "v2", ALL),
        ("https://huggingface.co/acme/m/commits/v2", "v2", ALL),
        ("https://huggingface.co/acme/m/tree/refs%2Fpr%2F1/Q8_0", "refs/pr/1", FOLDER),
        ("https://huggingface.co/acme/m?show_file_info=m-F16.gguf", "main", ["m-F16.gguf"]),
        ("HUB/acme/m/resolve/v2/a%20%5B1%5D.gguf?download=true", "v2", ["a [1].gguf"]),
        ("models--acme--m/snapshots/COMMIT/m-F16.gguf", "COMMIT", ["m-F16.gguf"]),
    ],
)
def test_the_advice_for_a_pasted_address_selects_the_same_files(
    hub, capsys, tmp_path, pasted, revision, meant
):
    repository = hub.add_repository("acme/m", dict.fromkeys(ALL, b"first"))
    commit = repository.commit(dict.fromkeys(ALL, b"COMMIT"), branch="main")
    for branch in ("main", "v2", "refs/pr/1"):
        repository.commit(dict.fromkeys(ALL, branch.encode()), branch=branch)
    pasted = pasted.replace("COMMIT", commit).replace("HUB", hub.url)

    assert main(["pull", pasted, "out"]) == 2
    advice = re.search("perhaps write ([^;\n]*)", capsys.readouterr().err)[1]
    assert main(["pull", *shlex.split(advice), "out", "-q"]) == 0
    pulled = {path: (tmp_path / "out" / path) for path in ALL}
    contents = {path: file.read_text() for path, file in pulled.items() if file.exists()}
    assert contents == dict.fromkeys(meant, revision)

    said = denial(pasted)
    revisions = re.findall(r"write acme/m and the revision ([^\s,;]+)", said) or ["main"]
    assert revisions == [revision.replace("COMMIT", commit)]
    allowed = map(json.loads, re.findall(r'allowPatterns: \[(".*")\]', said))
    assert list(filter(Patterns(tuple(allowed)).keeps, ALL)) == meant


@pytest.mark.parametrize(
    ("pasted", "said"),
    [
        ("acme/m:latest", "leaves out the tag latest"),
        ("hf download acme/m a.gguf --token canary", "leaves out the command's other arguments"),
        ("https://me:canary@huggingface.co/gpt2", "write gpt2; that leaves out the login"),
        ("canary@huggingface.co/acme/m", "write acme/m; that leaves out the login"),
        ("https://huggingface.co/acme/m?token=canary", "leaves out the query"),
        ("https://huggingface.co/acme/m/discussions/5", "leaves out what follows /discussions/"),
        ("https://mirror.example/acme/m", "leaves out the server"),
        ("https://modelscope.cn/models/acme/m", "write acme/m in the source modelScope"),
        ("acme/m@feature/x", "write acme/m and the revision feature/x"),
        (
            "https://modelscope.cn/api/v1/models/acme/m/repo?Revision=v2&FilePath=a.gguf",
            'v2 in the source modelScope, with a pattern for the file, allowPatterns: ["a.gguf"]',
        ),
    ],
)
def test_the_advice_names_the_parts_of_an_address_that_it_leaves_out(pasted, said):
    """The correction suggested for a pasted URL says what it drops, but quotes no credential."""
    assert said in denial(pasted)
    assert "canary" not in denial(pasted)


@pytest.mark.parametrize(
    "pasted",
    [
        "https://me:pass/word@mirror.example/acme/m",
        "https://me:pass#word@mirror.example/acme/m",
        "hf download --local-dir weights/m acme/m",
        "hf download gpt2 --cache-dir ./cache",
    ],
)
def test_a_password_or_a_local_folder_is_not_taken_for_the_repository(pasted):
    """No repository is suggested if a pasted password or folder could be mistaken for its name."""
    assert "perhaps" not in denial(pasted)


@pytest.mark.parametrize(
    ("pasted", "is_unknown"),
    [("registry.example/acme/m:v1", True), ("https://modelscope.ai/models/acme/m", False)],
)
def test_the_advice_says_that_an_unknown_server_gets_the_token(capsys, pasted, is_unknown):
    """`manifest` suggests --endpoint for a pasted URL, with a warning if the host is unknown."""
    assert main(["manifest", pasted]) == 2
    said = capsys.readouterr().err
    assert "--endpoint" in said
    assert ("gets your token" in said) is is_unknown


def test_the_advice_on_duplicate_weights_leaves_out_a_whole_format(hub, capsys, tmp_path):
    """The suggested flags drop Mistral's weights, and the JSON files by which vLLM detects them."""
    weights = bytes(1 << 20)
    kept = {"config.json": b"{}", "tokenizer.json": b"{}", "model.safetensors": weights}
    copy = {"params.json": b"{}", "tekken.json": b"{}", "consolidated.safetensors": weights}
    hub.add_repository("acme/m", kept | copy)
    assert main(["manifest", "acme/m"]) == 0
    flags = shlex.split(capsys.readouterr().err.partition(": add ")[2])
    assert main(["pull", "acme/m", "out", "-q", *flags]) == 0
    assert {file.name for file in tmp_path.glob("out/[!.]*")} == kept.keys()
    assert not capsys.readouterr().err


@pytest.mark.parametrize("command", [("manifest", "acme/m"), ("manifest", "."), ("checksums", ".")])
@pytest.mark.parametrize("missing", [[], ["mtp.safetensors"]])
def test_each_command_finds_missing_shards_from_the_index(hub, capsys, tmp_path, command, missing):
    """The warning about missing shards follows the shard index, not the numbers in file names."""
    index = json.dumps({"weight_map": dict(enumerate(SHARDS + missing))}).encode()
    files = {"config.json": b"{}", INDEX: index} | dict.fromkeys(SHARDS, b"weights")
    hub.add_repository("acme/m", files)
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    assert main(list(command)) == 0
    assert re.findall(r'lacks? "([^"]+)"', capsys.readouterr().err) == missing


def test_an_unavailable_shard_index_does_not_fail_the_command(hub, capsys):
    """`manifest` succeeds silently if the hub refuses the index, which only a warning needs."""
    hub.add_repository("acme/m", {INDEX: b"{}"} | dict.fromkeys(SHARDS, b"weights"))
    hub.faults.add(Status(403), at="resolve", path="*index*")
    assert main(["manifest", "acme/m"]) == 0
    assert not capsys.readouterr().err


@pytest.mark.parametrize("form", ["json", "yaml"])
def test_printed_data_has_no_control_characters(capsys, form):
    """JSON and YAML output escapes control characters, but leaves plain Chinese text readable."""
    write_data({"path": "a\x9b\u202e"}, form)
    assert capsys.readouterr().out.isascii()
    write_data({"path": "\u6a21\u578b"}, form)
    assert "\u6a21\u578b" in capsys.readouterr().out
