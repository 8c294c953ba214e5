"""Proxy selection, with Go's semantics."""

import pytest

from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.net.proxies import ProxyRule

PROXY = "http://proxy.example:3128"


@pytest.mark.parametrize(
    ("no_proxy", "url", "direct"),
    [
        ("", "https://hub.example/x", False),
        ("*", "https://hub.example/x", True),
        ("other,*", "https://hub.example/x", True),
        ("hub.example", "https://hub.example/x", True),
        ("hub.example", "https://cdn.hub.example/x", True),
        ("hub.example", "https://nothub.example/x", False),
        (" HUB.example ", "https://Hub.Example/x", True),
        (".hub.example", "https://hub.example/x", False),
        (".hub.example", "https://cdn.hub.example/x", True),
        ("*.hub.example", "https://hub.example/x", False),
        ("*.hub.example", "https://a.b.hub.example/x", True),
        ("hub.example:443", "https://hub.example/x", True),
        ("hub.example:8443", "https://hub.example/x", False),
        ("hub.example:8443", "https://hub.example:8443/x", True),
        ("10.0.0.7", "https://10.0.0.7/x", True),
        ("10.0.0.7:443", "https://10.0.0.7:444/x", False),
        ("10.0.0.0/8", "https://10.200.3.4/x", True),
        ("10.0.0.0/8", "https://11.0.0.1/x", False),
        ("10.0.0.0/8", "https://ten.example/x", False),
        ("fd00::/8", "https://[fd12::1]/x", True),
        ("fd12::1", "https://[fd12::1]/x", True),
        ("[fd12::1]:443", "https://[fd12::1]/x", True),
        ("[fd12::1]:444", "https://[fd12::1]/x", False),
        (":443,,", "https://hub.example/x", False),
        ("a .example.", "https://hub.example/x", True),
        (".example", "https://hub.example./x", True),
        ("a\n.example", "https://hub.example/x", True),
        ("10.0.0.0/255.0.0.0", "https://10.2.2.3/x", True),
        ("10.0.0.0/33,<local>,hub.example:x,https://[", "https://hub.example/x", False),
        ("bücher.example", "https://xn--bcher-kva.example/x", True),
        ("", "https://localhost/x", True),
        ("", "https://127.0.0.9/x", True),
        ("", "https://[::1]/x", True),
    ],
)
def test_no_proxy_entries_match_as_in_go(no_proxy: str, url: str, *, direct: bool) -> None:
    rule = ProxyRule.configured(PROXY, no_proxy)
    assert rule.proxy_for(url) == (None if direct else PROXY)


def test_configured_proxy_is_only_for_https() -> None:
    assert ProxyRule.configured(PROXY, "").proxy_for("http://hub.example/x") is None


@pytest.mark.parametrize(
    "proxy",
    [
        "socks5://p:1",
        "p:3128",
        "//p",
        "http://",
        "https://:80",
        "ftp://p",
        "http://p:x",
        "http://[p",
    ],
)
def test_proxy_that_cannot_be_used_is_refused(proxy: str) -> None:
    with pytest.raises(ConfigurationError, match="must be an http or https URL with a host"):
        ProxyRule.configured(proxy, "")


def test_proxy_credentials_are_rejected_and_not_quoted() -> None:
    with pytest.raises(ConfigurationError, match="must not carry") as caught:
        ProxyRule.configured("http://user:hunter2@p:1", "")
    assert "hunter2" not in f"{caught.value}{caught.value.detail}"


def test_environment_decides_without_a_configured_proxy() -> None:
    rule = ProxyRule.of_environment(
        {
            "HTTPS_PROXY": "proxy.example:1",
            "https_proxy": "http://lower.example",
            "http_proxy": "https://plain.example",
            "no_proxy": "direct.example",
        }
    )
    assert rule.proxy_for("https://hub.example/") == "http://proxy.example:1"
    assert rule.proxy_for("http://hub.example/") == "https://plain.example"
    assert rule.proxy_for("https://direct.example/") is None
    assert ProxyRule.of_environment({}).proxy_for("https://hub.example/") is None


def test_the_configured_exceptions_add_to_those_of_an_injected_proxy() -> None:
    injected = {"HTTPS_PROXY": "http://me:canary@proxy.example", "NO_PROXY": "own.example"}
    rule = ProxyRule.of("", ".svc", injected)
    assert rule.route("https://mirror.svc/") == "without a proxy"
    assert rule.route("https://own.example/") == "without a proxy"
    assert (
        rule.route("https://hub.example/") == "through the proxy in the environment's HTTPS_PROXY"
    )


def test_an_injected_environment_does_not_undo_the_configured_proxy() -> None:
    injected = {"HTTPS_PROXY": "socks5://other.example", "NO_PROXY": "*"}
    rule = ProxyRule.of("http://proxy.example", "", injected)
    assert rule.route("https://hub.example/") == "through the proxy in model-artifact-https-proxy"


def test_http_proxy_is_ignored_under_cgi() -> None:
    """Under CGI, the client can set HTTP_PROXY through a header."""
    rule = ProxyRule.of_environment({"HTTP_PROXY": "http://evil", "REQUEST_METHOD": "GET"})
    assert rule.proxy_for("http://hub.example/") is None


def test_an_invalid_proxy_variable_is_named_without_its_value() -> None:
    with pytest.raises(ConfigurationError, match="HTTPS_PROXY") as caught:
        ProxyRule.of_environment({"HTTPS_PROXY": "socks5://user:hunter2@p:1"})
    assert "hunter2" not in str(caught.value)
