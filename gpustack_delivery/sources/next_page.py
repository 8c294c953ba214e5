"""Hugging Face pagination by the `Link` header.

The next request carries the token, so it may go only to the configured endpoint. Mirrors pass on
the public hub's links, and a hub behind a TLS proxy links to http or to an internal port; such
links are rewritten to the endpoint.
"""

from typing import Final
from urllib.parse import urljoin, urlsplit

from requests.utils import parse_header_links

from gpustack_delivery.net.http import HttpResponse
from gpustack_delivery.net.redirects import same_origin
from gpustack_delivery.sources.api import unavailable

API: Final = "/api/models/"
_PUBLIC: Final = {"huggingface.co", "www.huggingface.co", "hf.co"}


def next_page(endpoint: str, response: HttpResponse) -> str | None:
    """Return the URL of the next page, or None after the last one.

    Rule: AR-HF-03.

    Raises:
        SourceError: the link cannot be read, or leads to another host.
    """
    destination = _next_link(response.headers.get("Link", ""))
    if not destination:
        return None
    try:
        url = urljoin(response.url, destination)
        own = same_origin(endpoint, url) and urlsplit(endpoint).scheme == urlsplit(url).scheme
        known = urlsplit(url).hostname in _PUBLIC | {urlsplit(endpoint).hostname}
    except ValueError, KeyError:
        raise unavailable("the hub's link to the next page cannot be read") from None
    _, found, page = url.partition(API)
    if not (own or (found and known)):
        raise unavailable("the hub's next page is on another host")
    if found:
        return f"{endpoint}{API}{page}"
    return url


def _next_link(header: str) -> str | None:
    for link in parse_header_links(header):
        if "rel" not in link:  # taking it for the last page could cut the listing short
            raise unavailable("the hub's link to the next page cannot be read")
        if "next" in link["rel"].lower().split():
            return link["url"]
    return None
