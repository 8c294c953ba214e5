"""Proxies and CA bundles are read from the environment as Python's hub clients read them."""

from __future__ import annotations

from pathlib import Path

import pytest

from emulator.certificates import Authority
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.sources.hub_environment import read_authorities, read_proxies


def test_lower_case_proxy_variables_win_and_all_proxy_is_the_fallback() -> None:
    environment = {"https_proxy": "a:1", "HTTPS_PROXY": "b:1", "ALL_PROXY": "c:1", "no_proxy": "d"}
    assert read_proxies(environment) == {"HTTPS_PROXY": "a:1", "HTTP_PROXY": "c:1", "NO_PROXY": "d"}


def test_a_socks_proxy_is_refused_only_where_it_would_be_used() -> None:
    """A SOCKS `all_proxy` is an error, unless `https_proxy` takes precedence over it.

    Desktop proxy programs set a SOCKS proxy together with an HTTP proxy.
    """
    socks = {"all_proxy": "socks5://a:1"}
    assert read_proxies(socks | {"https_proxy": "a:2"}) == {"HTTPS_PROXY": "a:2"}
    with pytest.raises(ConfigurationError, match="SOCKS"):
        read_proxies(socks)


def test_a_ca_bundle_may_be_a_file_or_a_folder(tmp_path: Path) -> None:
    pem = Authority("ours").certificate_pem
    file = tmp_path / "5ed36f99.0"
    file.write_text(pem)
    assert read_authorities({}) == ""
    assert read_authorities({"CURL_CA_BUNDLE": str(file)}) == pem
    assert read_authorities({"REQUESTS_CA_BUNDLE": str(tmp_path), "CURL_CA_BUNDLE": "x"}) == pem
    with pytest.raises(ConfigurationError, match=r"\$REQUESTS_CA_BUNDLE cannot be read"):
        read_authorities({"REQUESTS_CA_BUNDLE": str(tmp_path / "missing")})
