"""CA bundles are read from the environment as Python's hub clients read them."""

from pathlib import Path

import pytest

from emulator.certificates import Authority
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.sources.hub_environment import read_authorities


def test_a_ca_bundle_may_be_a_file_or_a_folder(tmp_path: Path) -> None:
    pem = Authority("ours").certificate_pem
    file = tmp_path / "5ed36f99.0"
    file.write_text(pem)
    assert read_authorities({}) is None
    assert read_authorities({"CURL_CA_BUNDLE": str(file)}) == pem
    assert read_authorities({"REQUESTS_CA_BUNDLE": str(tmp_path), "CURL_CA_BUNDLE": "x"}) == pem
    with pytest.raises(ConfigurationError, match=r"\$REQUESTS_CA_BUNDLE cannot be read"):
        read_authorities({"REQUESTS_CA_BUNDLE": str(tmp_path / "missing")})
