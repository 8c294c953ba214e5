"""CA bundles and tokens are read from the environment as Python's hub clients read them."""

from pathlib import Path

import pytest

from emulator.certificates import Authority
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.hub_environment import read_authorities, read_login


def test_a_ca_bundle_may_be_a_file_or_a_folder(tmp_path: Path) -> None:
    pem = Authority("ours").certificate_pem
    file = tmp_path / "5ed36f99.0"
    file.write_text(pem)
    assert read_authorities({}) is None
    assert read_authorities({"CURL_CA_BUNDLE": str(file)}) == pem
    assert read_authorities({"REQUESTS_CA_BUNDLE": str(tmp_path), "CURL_CA_BUNDLE": "x"}) == pem
    with pytest.raises(ConfigurationError, match=r"\$REQUESTS_CA_BUNDLE cannot be read"):
        read_authorities({"REQUESTS_CA_BUNDLE": str(tmp_path / "missing")})


def test_a_stored_token_may_have_a_byte_order_mark_but_must_be_utf_8(tmp_path: Path) -> None:
    environment = {"HF_HOME": str(tmp_path)}
    (tmp_path / "token").write_text("hf_a\r\n", "utf-8-sig")
    assert read_login(SourceKind.HUGGING_FACE, environment).token == Token("hf_a")
    (tmp_path / "token").write_text("hf_a\r\n", "utf-16")
    with pytest.raises(ConfigurationError, match="token, the login, is not UTF-8"):
        read_login(SourceKind.HUGGING_FACE, environment)
