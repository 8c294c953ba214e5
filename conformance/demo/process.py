"""Adapts the demo's process to a laptop: its signals and its proxy variables."""

import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from gpustack_delivery.errors import ConfigurationError


@contextmanager
def interruptible() -> Iterator[None]:
    """Make SIGTERM raise KeyboardInterrupt in the main thread, as Ctrl-C does."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def read_proxies(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the proxy variables that make our HTTP client use the same proxies as `requests`.

    Python's clients prefer the lowercase names and fall back to ALL_PROXY, whereas our client
    follows Go's rules.

    Raises:
        ConfigurationError: the proxy is a SOCKS proxy.
    """

    def read(scheme: str) -> str | None:
        return environment.get(f"{scheme}_proxy") or environment.get(f"{scheme.upper()}_PROXY")

    def is_socks(proxy: str | None) -> bool:
        return proxy is not None and proxy.lower().startswith("socks")

    found = {"HTTPS_PROXY": read("https") or read("all"), "NO_PROXY": read("no")}
    if is_socks(found["HTTPS_PROXY"]):
        raise ConfigurationError("a SOCKS proxy cannot be used: set https_proxy to an HTTP proxy")
    plain = read("http") or read("all")
    if not is_socks(plain):
        found["HTTP_PROXY"] = plain
    return {name: value for name, value in found.items() if value}
