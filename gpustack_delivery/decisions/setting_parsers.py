"""Parses the text of a Setting, and recognizes values that look like mistakes.

A parser returns the value, or raises a ValueError that describes the check without quoting the
value. Each `check_…` takes a text that its parser has accepted.
"""

import re
from collections.abc import Callable
from typing import Final
from urllib.parse import urlsplit

from gpustack_delivery.api_types import quantity
from gpustack_delivery.api_types.duration import parse_duration
from gpustack_delivery.api_types.no_proxy import read_hosts
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions.addresses import (
    PUBLIC_HUBS,
    endpoint_problem,
    is_image,
    object_name_problem,
    plain_text_problem,
    proxy_problem,
)
from gpustack_delivery.decisions.endpoints import read_endpoints

MIN_INTERVAL_SECONDS: Final = 60.0
_MAX_BYTES: Final = 2**63 - 1
MIN_PLAUSIBLE_BANDWIDTH: Final = 2**16  # at which a model of one GB takes four hours
_PAGE_OF_HUB: Final = re.compile(
    r"/api/(?:models|v1)\b|/[{%$]|/[^/]+/[^/]+/(?:tree|blob|resolve|summary)\b"
)
_LABEL: Final = r"\w(?:[\w-]*\w)?"
_HOST: Final = re.compile(rf"{_LABEL}(?:\.{_LABEL})*\.?|[0-9a-f:.]+(?:%.+)?")


def one_of(*choices: str) -> Callable[[str], str]:
    """Return a parser that accepts only the given words."""

    def parse(text: str) -> str:
        if text not in choices:
            raise ValueError(f"must be {' or '.join(choices)}")
        return text

    return parse


def whole_number(low: int, high: int) -> Callable[[str], int]:
    """Return a parser of the numbers from `low` to `high`."""

    def parse(text: str) -> int:
        # The length comes first, since `int` has an error of its own for thousands of digits.
        is_number = text.isascii() and text.isdigit() and len(text) <= max(3, len(str(high)))
        if not (is_number and low <= int(text) <= high):
            raise ValueError(f"must be a whole number from {low} to {high}")
        return int(text)

    return parse


def parse_switch(text: str) -> bool:
    """Parse `true` or `false`."""
    return one_of("true", "false")(text) == "true"


def endpoints_parser(kind: SourceKind) -> Callable[[str], str]:
    """Return the parser of the Setting that says where a kind of source is reached."""
    options = kind.record.endpoint_options
    if options is None:
        return lambda text: _checked(text, endpoint_problem)
    return lambda text: ", ".join(map(str, read_endpoints(text, options).values()))


def parse_proxy(text: str) -> str:
    """Return the proxy's URL, or ""."""
    if not text:
        return ""
    return _checked(text, proxy_problem)


def parse_no_proxy(text: str) -> str:
    """Return the normalized, comma-separated hosts that bypass the proxy."""
    line = _checked(" ".join(text.split()), plain_text_problem)
    return ",".join(host for host in read_hosts(line) if host)


def parse_config_map(text: str) -> str:
    """Return a ConfigMap's name, or ""."""
    if not text:
        return ""
    return _checked(text, object_name_problem)


def parse_interval(text: str) -> float:
    """Parse a duration of at least one minute, such as `24h`, into seconds."""
    try:
        seconds = parse_duration(text)
    except ValueError:
        raise ValueError("must be a duration such as 24h or 90m") from None
    if seconds < MIN_INTERVAL_SECONDS:
        raise ValueError("must be at least 1m")
    return seconds


def parse_bandwidth(text: str) -> int:
    """Return a limit in bytes per second; 0 is unlimited."""
    try:
        amount = quantity.parse(text)
    except ValueError:
        raise ValueError("must be a quantity of bytes per second such as 200Mi, or 0") from None
    whole = amount.denominator == 1 or amount > MIN_PLAUSIBLE_BANDWIDTH  # allows 0.1Gi
    if amount < 0 or not whole or amount > _MAX_BYTES:
        message = "must be a whole number of bytes per second, not negative"
        if text.endswith("m"):
            message += "; m is a thousandth, M a million"
        raise ValueError(message)
    return int(amount)


def parse_image(text: str) -> str:
    """Return an image reference."""
    if not text or " " in text:
        raise ValueError("must be an image reference")
    return _checked(text, plain_text_problem)


def _checked(text: str, problem_of: Callable[[str], str | None]) -> str:
    problem = problem_of(text)
    if problem:
        raise ValueError(problem)
    return text


def check_bandwidth(text: str) -> str | None:
    """Return why a valid bandwidth limit is too low to be intended, or None."""
    speed = parse_bandwidth(text)
    if not 0 < speed < MIN_PLAUSIBLE_BANDWIDTH:
        return None
    return f"would be {speed} bytes per second: write 100Mi for 100 MiB per second, 0 for no limit"


def _check_url(text: str) -> str | None:
    parts = urlsplit(text)
    # Two addresses in a row, or a scheme that was written twice.
    if parts.path.startswith("//") or not _HOST.fullmatch(parts.hostname or ""):
        return "must be one URL with one host, such as https://mirror.example"
    return None


def check_proxy(text: str) -> str | None:
    """Return why a valid URL is unlikely to be a proxy's, or None."""
    if not text:
        return None
    problem = _check_url(text)
    if not problem and (urlsplit(text).path.strip("/") or re.search("[?#]", text)):
        return "must be the proxy alone, as in http://proxy.example:3128, not a page or PAC file"
    return problem


def check_endpoint(text: str, hub: str) -> str | None:
    """Return why a valid URL is unlikely to be the base URL of `hub` or a mirror, or None."""
    problem = _check_url(text)
    if problem:
        return problem
    parts = urlsplit(text)
    public = PUBLIC_HUBS.get(parts.hostname or "", "")
    if public and hub not in public:
        return f"must be {hub} or a mirror of it, not another hub"
    base_url = _PAGE_OF_HUB.split(text)[0]
    # HTTP exposes the token, and the redirect from www drops it.
    unsafe = parts.scheme == "http" or parts.hostname == "www.huggingface.co"
    if public and (unsafe or parts.path.strip("/")):
        base_url = public
    if base_url == text:
        return None
    return f"must be the hub's base URL, as in {base_url}"


def check_no_proxy(text: str) -> str | None:
    """Return which entry of a no-proxy list can match no host, or None."""
    hosts = read_hosts(text)
    if None not in hosts:
        return None
    return (
        f"has an entry that no host can match, number {hosts.index(None) + 1}: separate the "
        "entries by commas, and write each as a name, .name, an address or a network such as "
        "10.0.0.0/8, without quotes or a scheme"
    )


def check_image(text: str) -> str | None:
    """Return why a text is unlikely to be an image reference, or None."""
    if is_image(text):
        return None
    return "must be an image such as registry.example/python:3.12-alpine"
