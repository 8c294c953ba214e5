"""Validation of repository names and image references, and the advice for pasted URLs."""

import re

import pytest

from gpustack_delivery.decisions.addresses import is_image, is_repository
from gpustack_delivery.decisions.admission import validate_artifact
from tests.repository.tree import ROOT

HEX = "a" * 64


@pytest.mark.parametrize(
    ("pasted", "repository", "revision"),
    [
        ("https://huggingface.co/demo/model", "demo/model", ""),
        ("https://huggingface.co/demo/model/tree/main", "demo/model", "main"),
        ("https://huggingface.co/demo/model/resolve/v1/a.json?download=true", "demo/model", "v1"),
        ("https://huggingface.co/api/models/demo/model", "demo/model", ""),
        ("https://www.modelscope.cn/models/demo/model/summary", "demo/model", ""),
        ("https://mirror.example:8443/demo/model/", "demo/model", ""),
        ("https://mirror.example/hf/demo/model", "", ""),
        ("https://mirror.example/demo/model/resolve/v1/a.json", "demo/model", "v1"),
        ("https://mirror.example/gpt2/resolve/v1/a.bin", "gpt2", "v1"),
        ("https://mirror.example/demo/model.git", "demo/model", ""),
        ("https://mirror.example/demo/whisper.en", "demo/whisper.en", ""),
        ("https://mirror.example/demo/model-v1.5.w4a16", "demo/model-v1.5.w4a16", ""),
        ("https://huggingface.co/demo/model.gguf", "demo/model.gguf", ""),
        ("huggingface.co/demo/model", "demo/model", ""),
        ("hf.co/gpt2", "gpt2", ""),
        ("hf://demo/model@v1", "demo/model", "v1"),
        ("git@hf.co:demo/model.git", "demo/model", ""),
        ("demo/model.git", "demo/model", ""),
        ("demo/model:latest", "demo/model", ""),
        ("demo/model/", "demo/model", ""),
        (" demo / model\r\n", "demo/model", ""),
        ("'demo\\model'", "demo/model", ""),
        ("demo\N{FULLWIDTH SOLIDUS}model", "demo/model", ""),
        ("models--demo--model", "demo/model", ""),
        ("~/.cache/huggingface/hub/models--demo--model/refs", "demo/model", ""),
        ("https://huggingface.co/demo/model/tree/refs%2Fpr%2F1", "demo/model", "refs/pr/1"),
        ("https://huggingface.co/demo/model/edit/main/README.md", "demo/model", "main"),
        ("https://modelscope.cn/models/demo/model/file/view/v1/a.json", "demo/model", "v1"),
        ("modelscope.ai/models/demo/model", "demo/model", ""),
        ("HTTPS://HuggingFace.co/demo/model", "demo/model", ""),
        ("https:/huggingface.co/demo/model", "demo/model", ""),
        ("https//huggingface.co/demo/model", "demo/model", ""),
        ("hf:demo/model", "demo/model", ""),
        ("demo/model,", "demo/model", ""),
        ("https://huggingface.co/gpt2/tree/main", "gpt2", "main"),
        ("HF.co/gpt2", "gpt2", ""),
        ("git clone https://huggingface.co/demo/model", "demo/model", ""),
        ("hf download demo/model --revision v1", "demo/model", "v1"),
        ("git+ssh://git@hf.co/demo/model.git", "demo/model", ""),
        ("(demo\N{DIVISION SLASH}model)", "demo/model", ""),
        ("demo/my\N{EN DASH}model\N{SOFT HYPHEN}", "demo/my-model", ""),
        ("demo/\N{ZERO WIDTH SPACE}model", "demo/model", ""),
        ("https://huggingface.co/demo/datasets/tree/main", "demo/datasets", "main"),
        ("https://huggingface.co/", "", ""),
        ("a/b/c", "", ""),
        ("", "", ""),
    ],
)
def test_a_pasted_url_is_denied_with_the_corrected_name(
    pasted: str, repository: str, revision: str
) -> None:
    assert not is_repository(pasted)
    source = {"huggingFace": {"repository": pasted, "revision": "main"}}
    (denial,) = validate_artifact({"source": source}, image_volumes=True)
    assert denial.field == "spec.source.huggingFace.repository"
    advice = re.search(
        r"; perhaps write ([^\s,;]+)(?: and the revision ([^\s,;]+))?", denial.message
    )
    suggested = advice.groups("") if advice else ("", "")
    assert suggested == (repository, revision)


@pytest.mark.parametrize(
    ("pasted", "named"),
    [
        ("https://huggingface.co/datasets/demo", "a dataset"),
        ("https://www.modelscope.cn/datasets/demo/data/files", "a dataset"),
        ("hf://datasets/demo/data@v1", "a dataset"),
        ("datasets/demo/data", "a dataset"),
        ("datasets--demo--data", "a dataset"),
        ("hf.co/spaces/demo/app", "a Space"),
        ("https://huggingface.co/papers/1234.5678", "a paper"),
        ("s3://demo/model", "an S3 bucket"),
        ("oci://registry.example/model:v1", "a registry"),
        ("pvc://weights/model", "a claim"),
        ("gs://demo/model", "Google Cloud Storage"),
        ("https://demo.blob.core.windows.net/models/a", "Azure Storage"),
        ("https://demo.file.core.windows.net/share/a", "Azure Files"),
        ("https://ollama.com/library/llama3", "Ollama"),
        ("https://github.com/demo/model", "a Git host"),
        ("https://demo.s3.eu-west-1.amazonaws.com/model", "an S3 bucket"),
        ("oss://demo/model", "a bucket"),
        ("file:///models/demo", "a folder"),
        ("models:/demo/3", "MLflow"),
        ("hdfs://cluster/demo", "storage by hdfs://"),
        ("https://files.example/model.gguf", "a file on a web server"),
        ("https://files.example/encodings/o200k_base.tiktoken", "a file on a web server"),
        ("https://files.example/raw/model.gguf", "a file on a web server"),
        ("https://files.example/a/b/c/model.h5", "a file on a web server"),
        ("http://files.example:8080/vocab.json?download=a/blob/b#top", "a file on a web server"),
    ],
)
def test_a_denial_says_what_a_non_model_address_refers_to(pasted: str, named: str) -> None:
    """A `repository` that is the URL of a dataset, a bucket or the like is denied as such.

    Suggesting another spelling would send the user to a repository that does not exist.
    """
    source = {"huggingFace": {"repository": pasted, "revision": "main"}}
    (denial,) = validate_artifact({"source": source}, image_volumes=True)
    assert denial.message.startswith(f"names {named}")
    way = re.search(r"see (docs/[\w-]+\.md)#?([\w-]*)$|azureBlob: \{", denial.message)
    assert way, "it points to a way that works"
    if way[1]:
        assert way[2] in (ROOT / way[1]).read_text().lower().replace(" ", "-")


@pytest.mark.parametrize(
    ("source", "said"),
    [
        ({"s3": {"endpoint": "lake", "bucket": "gs://demo"}}, "names Google Cloud Storage"),
        ({"s3": {"endpoint": "lake", "bucket": "s3://demo"}}, "must be a bucket's name alone"),
        ({"oci": {"reference": "ollama://llama3"}}, "names Ollama"),
    ],
)
def test_bucket_and_registry_sources_recognize_urls_of_other_services(
    source: dict[str, object], said: str
) -> None:
    (denial,) = validate_artifact({"source": source}, image_volumes=True)
    assert denial.message.startswith(said)


@pytest.mark.parametrize(
    "reference",
    [
        "python",
        "library/python:3.12-alpine",
        "REGISTRY.example:5000/a/b_c:V1",
        f"[::1]:5000/a@sha256:{HEX}",
        f"a:1@sha256:{HEX}",
    ],
)
def test_valid_image_references_are_accepted(reference: str) -> None:
    assert is_image(reference)
    assert is_image(reference, pinned=True) is reference.endswith(HEX)


@pytest.mark.parametrize(
    "reference",
    ["", "docker://python", "https://r.example/x", "r.example/X", "python:", "a b", "a@sha256:1"],
)
def test_invalid_image_references_are_rejected(reference: str) -> None:
    assert not is_image(reference)
