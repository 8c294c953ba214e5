"""Connects a node to the sources, with one HTTP client for each version of `spec.hub`."""

from collections.abc import Callable
from dataclasses import dataclass

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.node_store import SourceAccess
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.download.origin import Origin
from gpustack_delivery.net.http import Http
from gpustack_delivery.net.rate_limits import RateLimits
from gpustack_delivery.net.signing import Credential
from gpustack_delivery.net.slow_servers import SlowServers
from gpustack_delivery.ports import Clock, SourceClient
from gpustack_delivery.sources.clients import new_client


@dataclass(frozen=True, slots=True)
class SourceConnection:
    """Access to the sources' APIs and files, with one configuration of endpoints, proxy and CAs."""

    access: SourceAccess
    http: Http
    clock: Clock

    def client(self, kind: SourceKind) -> SourceClient:
        """Return the API client for a kind of source.

        Raises:
            ConfigurationError: the spec names no usable endpoint of that kind.
        """
        return new_client(kind, self.access, self.http)

    def origin(
        self, url_of: Callable[[ManifestEntry], str], credential: Callable[[], Credential]
    ) -> Origin:
        """Return a download source that fetches each file from `url_of` with `credential`."""
        return Origin(self.http, self.clock, url_of, credential)

    def close(self) -> None:
        """Close the idle connections; running requests may finish."""
        self.http.close()


class SourceConnector:
    """Makes connections that share their rate limits; satisfies `configuration.Connect`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._rate_limits = RateLimits(clock)
        self._slow_servers = SlowServers()

    def __call__(self, access: SourceAccess, bundle: str | None) -> SourceConnection:
        """Return a client that uses the proxy, the `noProxy` list and the CA bundle of a spec.

        Rule: NS-DL-11.

        Raises:
            ConfigurationError: its proxy or CA bundle cannot be used.
        """
        http = Http(
            proxy=access.https_proxy,
            no_proxy=access.no_proxy,
            ca_pem=bundle,
            rate_limits=self._rate_limits,
            slow_servers=self._slow_servers,
        )
        return SourceConnection(access, http, self._clock)
