"""The demo ends on SIGTERM as on Ctrl-C, and reads proxies as Python's hub clients do."""

import signal

import pytest

from conformance.demo.process import interruptible, read_proxies
from gpustack_delivery.errors import ConfigurationError


def test_sigterm_interrupts_like_ctrl_c() -> None:
    """SIGTERM raises KeyboardInterrupt, and the old handler is restored."""
    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(KeyboardInterrupt), interruptible():
        signal.raise_signal(signal.SIGTERM)
    assert signal.getsignal(signal.SIGTERM) is before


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
