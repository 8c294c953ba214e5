"""Parses a Setting in which an administrator names the endpoints that artifacts may use.

Entries are separated by commas or lines. Each is `[NAME=]URL [OPTION=VALUE ...]`; without a name,
the URL's host and port are the name.

    >>> read_endpoints("lake=https://s3.example region=eu", {"region": "[a-z]+"})["lake"].options
    (('region', 'eu'),)
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

from gpustack_delivery.decisions.addresses import endpoint_problem
from gpustack_delivery.vocabulary.sources.buckets import ENDPOINT_NAME


@dataclass(frozen=True, slots=True)
class NamedEndpoint:
    """An entry; `url` has no path."""

    name: str
    url: str
    options: tuple[tuple[str, str], ...] = ()

    def values(self, option: str) -> list[str]:
        """Return all values of an option, which may be given more than once."""
        return [value for name, value in self.options if name == option]

    def __str__(self) -> str:
        return " ".join(f"{name}={value}" for name, value in ((self.name, self.url), *self.options))


def read_endpoints(text: str, options: Mapping[str, str]) -> dict[str, NamedEndpoint]:
    """Return the entries by name.

    Args:
        options: the allowed options, each with a regular expression for its value.

    Raises:
        ValueError: an entry is invalid. The message gives the entry's position and does not quote
            it, since a URL may hold a password.
    """
    found: dict[str, NamedEndpoint] = {}
    for number, entry in enumerate(filter(str.strip, re.split("[,\n]", text)), 1):
        try:
            endpoint = _read_entry(entry, options)
            if found.setdefault(endpoint.name, endpoint) is not endpoint:
                raise ValueError("has the name of an earlier one")
        except ValueError as fault:
            raise ValueError(f"must list [NAME=]URL entries, but number {number} {fault}") from None
    return found


def _read_entry(entry: str, options: Mapping[str, str]) -> NamedEndpoint:
    first, *words = entry.split()
    name, _, url = first.rpartition("=") if first.count("=") == 1 else ("", "", first)
    if problem := endpoint_problem(url):
        raise ValueError(problem)
    parts = urlsplit(url)
    if parts.path.strip("/"):
        raise ValueError("must be a server alone, without a path")
    name = name or parts.netloc.lower()
    if not ENDPOINT_NAME.fullmatch(name):
        raise ValueError("must have a name of letters, digits, '.', ':', '_' and '-'")
    given = tuple((key, value) for key, _, value in (word.partition("=") for word in words))
    for key, value in given:
        if key not in options:
            raise ValueError(f"may be followed only by {' and '.join(f'{o}=' for o in options)}")
        if not re.fullmatch(options[key], value):
            raise ValueError(f"has a value for {key} that does not match {options[key]}")
    return NamedEndpoint(name, f"{parts.scheme}://{parts.netloc.lower()}", given)
