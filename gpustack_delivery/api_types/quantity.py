"""Exact parsing of Kubernetes quantities such as `200Gi`, `1.5G`, `1e3` or `500m`.

Compare parsed values, since one amount has several spellings.

    >>> parse("1Gi") == parse("1073741824")
    True
    >>> format_binary(3 * 2**30), format_binary(1000)
    ('3Gi', '1000')
"""

import re
from decimal import Decimal
from fractions import Fraction
from math import ceil
from typing import Final

_BINARY: Final[dict[str, int]] = {
    suffix: 1024**power for power, suffix in enumerate(("Ki", "Mi", "Gi", "Ti", "Pi", "Ei"), 1)
}
_EXPONENTS: Final = {"n": -9, "u": -6, "m": -3, "k": 3, "M": 6, "G": 9, "T": 12, "P": 15, "E": 18}
# The exponent is limited to three digits, because a huge power of ten is slow to compute.
_QUANTITY: Final = re.compile(
    r"(?P<number>[+-]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+))"
    r"(?:[eE](?P<exponent>[+-]?[0-9]{1,3})|(?P<suffix>[numkMGTPE]|[KMGTPE]i)?)"
)
_MAX_LENGTH: Final = 64


def parse(quantity: str | int) -> Fraction:
    """Return the exact value of a quantity.

    Raises:
        ValueError: it is not a quantity.
    """
    text = str(quantity)
    match = None
    if len(text) <= _MAX_LENGTH and text.isascii():
        match = _QUANTITY.fullmatch(text)
    if match is None or isinstance(quantity, bool):
        raise ValueError(f"{text[:_MAX_LENGTH]!r} is not a quantity such as 200Gi or 1500M")
    number = Fraction(Decimal(match["number"]))
    if match["suffix"] in _BINARY:
        return number * _BINARY[match["suffix"]]
    return number * Fraction(10) ** int(match["exponent"] or _EXPONENTS.get(match["suffix"], 0))


def parse_bytes(quantity: str | int) -> int:
    """Return a quantity in whole bytes, rounded up.

    Raises:
        ValueError: it is not a quantity, or it is negative.
    """
    amount = parse(quantity)
    if amount < 0:
        raise ValueError(f"{str(quantity)[:_MAX_LENGTH]!r} is negative")
    return ceil(amount)


def format_binary(size_bytes: int) -> str:
    """Format bytes with the largest binary suffix that is exact."""
    for suffix, scale in reversed(_BINARY.items()):
        if size_bytes and size_bytes % scale == 0:
            return f"{size_bytes // scale}{suffix}"
    return str(size_bytes)
