"""Normalizes NO_PROXY lists.

A list is comma-separated: `*`, `name` (with its subdomains), `.name` and `*.name` (subdomains
only), addresses and networks; all but networks may have a port.

    >>> read_hosts("localhost, Hub.example., 10.1.2.3/16, a;b")
    ('localhost', 'hub.example', '10.1.0.0/16', None)
"""

import ipaddress
import re
from contextlib import suppress
from typing import Final

EVERY_HOST: Final = "*"

_NAME: Final = re.compile(r"(?:\*?\.)?[\w-]+(?:\.[\w-]+)*")


def read_hosts(text: str) -> tuple[str | None, ...]:
    """Split a no-proxy list into normalized entries; an invalid entry becomes None."""
    return tuple(map(_read, text.lower().replace(",", " ").split()))


def split_port(entry: str) -> tuple[str, str | None]:
    """Split a no-proxy entry into host and port; the port is None if the entry names none."""
    if entry.startswith("["):
        host, _, rest = entry[1:].partition("]")
        return host, rest.removeprefix(":") or None
    if entry.count(":") == 1:
        host, _, port = entry.partition(":")
        return host, port or None
    return entry, None  # a name, or an IPv6 address without brackets


def _read(entry: str) -> str | None:
    if "/" in entry:
        return _network(entry)
    if entry == EVERY_HOST:
        return entry
    return _host(entry)


def _host(entry: str) -> str | None:
    host, port = split_port(entry)
    if port and not (port.isdecimal() and 0 < int(port[:6]) < 65536):
        return None
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return entry
    host = host.rstrip(".")
    # A last label that starts with a digit is an incomplete IP address.
    if not _NAME.fullmatch(host) or re.search(r"\.\d[^.]*$|^\d+$", host):
        return None
    return f"{host}:{port}" if port else host


def _network(text: str) -> str | None:
    try:
        return str(ipaddress.ip_network(text, strict=False))
    except ValueError:
        return None
