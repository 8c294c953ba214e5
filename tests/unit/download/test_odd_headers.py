"""Malformed response headers never cause an unexpected exception."""

from itertools import product

import pytest

from gpustack_delivery.download.responses import (
    CONTENT,
    LONGEST_RETRY_AFTER_SECONDS,
    RetryableError,
    failure_of,
    sends_whole_file,
)
from gpustack_delivery.errors import AttemptError

HUGE = "9" * 5000
ODD = (
    "",
    "-1",
    "\xb2",
    "0x10",
    "1e9",
    "nan",
    HUGE,
    f"bytes 0-9/{HUGE}",
    f"bytes {HUGE}-9/10",
    "bytes 9-0/10",
    "Mon, 99 Foo 99999 99:99:99 +9999",
    "Wed, 21 Oct 0001 07:28:00 GMT",
    " , , ",
    "gzip, gzip",
    "\x00",
)
NAMES = (
    "Content-Length",
    "Content-Range",
    "Content-Encoding",
    "Content-Type",
    "Transfer-Encoding",
    "Retry-After",
)


def check(status: int, headers: dict[str, str]) -> bool | RetryableError | AttemptError:
    """Return whether a response is the whole file, or else the failure that it is."""
    if status not in CONTENT:
        return failure_of(status, headers, 0.0, redirected=False)
    try:
        return sends_whole_file(status, headers, 0, 10)
    except (RetryableError, AttemptError) as result:
        return result


@pytest.mark.parametrize("status", [200, 206, 404, 429, 503, 599, 999])
def test_any_header_value_is_handled(status: int) -> None:
    for name, value, other, beside in product(NAMES, ODD, NAMES, ("10", "bytes 0-9/10")):
        result = check(status, {other: beside, name: value})
        if isinstance(result, RetryableError):
            assert 0 <= result.retry_after_seconds <= LONGEST_RETRY_AFTER_SECONDS
        elif isinstance(result, AttemptError):
            assert len(str(result)) < 200
