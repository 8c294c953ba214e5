"""Normalizes NO_PROXY lists.

The common syntax is comma-separated: `*`, `name` (with its subdomains), `.name` and `*.name`
(subdomains only), addresses and networks; all but networks may have a port. Lists copied from other
tools are accepted too: with spaces, semicolons, bars, quotes, whole URLs or `10.0.0.*`.

    >>> read_hosts("localhost; https://Hub.example/ 10.1.*")
    ('localhost', 'hub.example', '10.1.0.0/16')
"""

import ipaddress
import re
from contextlib import suppress
from typing import Final
from unicodedata import normalize
from urllib.parse import urlsplit

EVERY_HOST: Final = "*"

_SEPARATORS: Final = re.compile(r"[\s,;|\u3001]+")
_QUOTES: Final = re.compile("['\"`\u2018\u2019\u201c\u201d\ufeff\u200b]")
_NAME: Final = re.compile(r"(?:\*?\.)?[\w-]+(?:\.[\w-]+)*")
_WILD_ADDRESS: Final = re.compile(r"((?:\d{1,3}\.){1,3})\*(?:\.\*)*")


def read_hosts(text: str) -> tuple[str | None, ...]:
    """Split a no-proxy list into normalized entries; an invalid entry becomes None."""
    parts = _SEPARATORS.split(_QUOTES.sub("", normalize("NFKC", text)).lower())
    return tuple(_read(part) for part in parts if part.strip("[]"))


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
    if entry.count("[") != entry.count("]"):  # brackets around the whole list
        entry = entry.strip("[]")
    if "://" in entry:
        try:
            entry = urlsplit(entry).netloc.rpartition("@")[2]
        except ValueError:
            return None
    entry = entry.rstrip("/")
    wild = _WILD_ADDRESS.fullmatch(entry)
    if wild:
        known = wild[1].rstrip(".").split(".")
        octets = known + ["0"] * (4 - len(known))
        entry = f"{'.'.join(octets)}/{8 * len(known)}"
    if "/" in entry:
        return _network(entry.replace("[", "").replace("]", ""))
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
