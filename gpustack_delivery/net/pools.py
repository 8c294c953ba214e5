"""The connection pools of the HTTP client: one TLS context, and connections that can be aborted."""

import ssl
from http.cookiejar import DefaultCookiePolicy
from typing import Any, Final

import requests
import urllib3
from requests.adapters import HTTPAdapter

from gpustack_delivery.net.connections import use_tracked_connections
from gpustack_delivery.net.pinning import is_fingerprint
from gpustack_delivery.net.transport import proxy_headers

_POOLS: Final = 16
_CONNECTIONS: Final = 64  # the maximum of download.concurrency


def new_session(context: ssl.SSLContext) -> requests.Session:
    """Return a session that ignores the environment, keeps no cookies and follows no redirect."""
    session = _Session()
    session.trust_env = False
    session.cookies.set_policy(DefaultCookiePolicy(allowed_domains=[]))
    for scheme in ("http://", "https://"):
        session.mount(scheme, _SessionAdapter(context))
    return session


class _Session(requests.Session):
    """Leaves redirects to `RedirectChain`; `requests` would read their whole bodies."""

    def get_redirect_target(self, resp: Any) -> None:
        return None


class _SessionAdapter(HTTPAdapter):
    """Gives `requests` our TLS context, which it would otherwise mix with a bundle of its own."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context
        super().__init__(pool_connections=_POOLS, pool_maxsize=_POOLS)

    def init_poolmanager(self, *args: Any, **kwargs: Any) -> None:
        super().init_poolmanager(*args, **kwargs, ssl_context=self._context)
        use_tracked_connections(self.poolmanager)

    def proxy_manager_for(self, proxy: str, **kwargs: Any) -> Any:
        kwargs.update(ssl_context=self._context, proxy_ssl_context=self._context)
        manager = super().proxy_manager_for(proxy, **kwargs)
        return use_tracked_connections(manager)

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        conn.cert_reqs = self._context.verify_mode


class _PinnedPools(urllib3.PoolManager):
    """Connection pools that send a request only to a server with the certificate of its URL.

    urllib3 compares the certificate as part of connecting, before it sends anything. It keeps a
    pool for each fingerprint, so a connection is never reused for another.
    """

    def urlopen(  # type: ignore[override]  # as urllib3's own does
        self, method: str, url: str, **options: Any
    ) -> urllib3.BaseHTTPResponse:
        """Send one request.

        Raises:
            ssl.SSLError: the URL is not pinned, as a redirect's never is.
        """
        parts = urllib3.util.parse_url(url)
        if parts.scheme != "https" or not is_fingerprint(parts.auth):
            raise ssl.SSLError("the URL names no certificate")
        pool = self.connection_from_url(url, {"assert_fingerprint": parts.auth})
        return pool.urlopen(method, parts.request_uri, **options)


def new_pool_manager(
    proxy: str | None, context: ssl.SSLContext, *, pinned: bool = False
) -> urllib3.PoolManager:
    """Return the connection pools for file content. Without a `proxy`, they connect directly.

    Pools that are `pinned` always do, and refuse any URL without a fingerprint.
    """
    options: Any = {"num_pools": _POOLS, "maxsize": _CONNECTIONS, "ssl_context": context}
    if pinned:
        return use_tracked_connections(_PinnedPools(**options))
    if not proxy:
        return use_tracked_connections(urllib3.PoolManager(**options))
    options.update(proxy_headers=proxy_headers(proxy), proxy_ssl_context=context)
    return use_tracked_connections(urllib3.ProxyManager(proxy, **options))
