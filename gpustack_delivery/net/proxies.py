"""Selects the proxy for a URL, with Go's semantics.

A configured proxy is used for https URLs only. Without one, the process environment decides
(`HTTP_PROXY`, `HTTPS_PROXY`, `NO_PROXY`, upper case before lower). The configured noProxy list
applies to either proxy, and has the same meaning as in Go's `httpproxy`. Its entries are `*`,
addresses, networks, `name` (with its subdomains), and `.name` or `*.name` (subdomains only). An
address or a name may have a port. `localhost` and loopback addresses never use a proxy.
`api_types.no_proxy` parses the list.
"""

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Self
from urllib.parse import urlsplit

from gpustack_delivery.api_types.no_proxy import EVERY_HOST, read_hosts, split_port
from gpustack_delivery.decisions.settings import HTTPS_PROXY
from gpustack_delivery.errors import ConfigurationError

type _Address = ipaddress.IPv4Address | ipaddress.IPv6Address
type _Network = ipaddress.IPv4Network | ipaddress.IPv6Network
_PORTS: Final = {"http": "80", "https": "443"}


@dataclass(frozen=True, slots=True)
class _NoProxyEntry:
    """One entry of a noProxy list. Exactly one of `network`, `address` and `suffix` is set."""

    network: _Network | None = None
    address: _Address | None = None
    suffix: str = ""  # begins with a dot
    itself: bool = False  # the name without the dot matches too
    port: str | None = None

    def matches(self, host: str, port: str, address: _Address | None) -> bool:
        if self.network is not None:
            return address is not None and address in self.network
        if self.port and self.port != port:
            return False
        if self.address is not None:
            return address == self.address
        return host.endswith(self.suffix) or (self.itself and host == self.suffix[1:])


class ProxyRule:
    """Chooses the proxy of a URL; build one with `of`.

    Args:
        setting: the Setting that names the proxies; "" if the environment does.
    """

    def __init__(self, proxies: Mapping[str, str], no_proxy: str, setting: str = "") -> None:
        self._proxies = dict(proxies)
        self._setting = setting
        entries = [entry for entry in read_hosts(no_proxy) if entry]
        self._bypass_all = EVERY_HOST in entries
        self._no_proxy = tuple(map(_parse_entry, entries))

    @classmethod
    def of(cls, proxy: str, no_proxy: str, environment: Mapping[str, str]) -> Self:
        """Build the rule for the configured proxy or, if that is "", for the environment's."""
        if proxy:
            return cls.configured(proxy, no_proxy)
        return cls.of_environment(environment, no_proxy)

    @classmethod
    def configured(cls, proxy: str, no_proxy: str) -> Self:
        """Build the rule for the proxy in `spec.hub`.

        An attempt reports the `ConfigurationError` of an unusable proxy as `InvalidRequest`.

        Raises:
            ConfigurationError: the proxy is not an http(s) URL with a host, or it has credentials.
        """
        checked = _checked(proxy, "the configured proxy")
        if "@" in urlsplit(checked).netloc:
            raise ConfigurationError("the configured proxy must not carry a user or a password")
        return cls({"https": checked}, no_proxy, HTTPS_PROXY.name)

    @classmethod
    def of_environment(cls, environment: Mapping[str, str], no_proxy: str = "") -> Self:
        """Build the rule from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, or their lower case.

        `no_proxy` adds exceptions, because a platform that injects these variables knows no mirror.

        Raises:
            ConfigurationError: a variable holds no http or https URL with a host.
        """
        proxies = {}
        for scheme in ("http", "https"):
            name = f"{scheme}_proxy"
            value = environment.get(name.upper()) or environment.get(name, "")
            # Under CGI the client controls HTTP_PROXY through a header ("httpoxy").
            if value and not (scheme == "http" and "REQUEST_METHOD" in environment):
                if "://" not in value:
                    value = f"http://{value}"
                proxies[scheme] = _checked(value, f"the environment's {name.upper()}")
        own = environment.get("NO_PROXY") or environment.get("no_proxy", "")
        return cls(proxies, f"{own},{no_proxy}")

    def route(self, url: str) -> str:
        """Say whether a request goes through a proxy, and where that is set; name no address."""
        if not self.proxy_for(url):
            return "without a proxy"
        variable = f"the environment's {urlsplit(url).scheme.upper()}_PROXY"
        return f"through the proxy in {self._setting or variable}"

    def proxy_for(self, url: str) -> str | None:
        """Return the URL of the proxy for a request, or None for a direct connection.

        Rule: NS-DL-11.
        """
        parts = urlsplit(url)
        proxy = self._proxies.get(parts.scheme, "")
        if not proxy or self._bypass_all:
            return None
        host = _ascii((parts.hostname or "").lower().rstrip("."))
        port = str(parts.port or _PORTS[parts.scheme])
        address = _address(host)
        if host == "localhost" or (address is not None and address.is_loopback):
            return None
        if any(entry.matches(host, port, address) for entry in self._no_proxy):
            return None
        return proxy


def _checked(proxy: str, name: str) -> str:
    try:
        parts = urlsplit(proxy)
        usable = parts.scheme in _PORTS and bool(parts.hostname) and (parts.port or 1) > 0
    except ValueError:
        usable = False
    if not usable:
        raise ConfigurationError(f"{name} must be an http or https URL with a host")
    return proxy


def _parse_entry(entry: str) -> _NoProxyEntry:
    if "/" in entry:
        return _NoProxyEntry(network=ipaddress.ip_network(entry))
    host, port = split_port(entry)
    address = _address(host)
    if address is not None:
        return _NoProxyEntry(address=address, port=port)
    if host.startswith("*."):
        host = host.removeprefix("*")
    suffix = "." + _ascii(host.removeprefix("."))
    return _NoProxyEntry(suffix=suffix, itself=not host.startswith("."), port=port)


def _address(host: str) -> _Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _ascii(host: str) -> str:
    if host.isascii():
        return host
    try:
        return host.encode("idna").decode()
    except UnicodeError:
        return host
