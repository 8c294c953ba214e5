"""Exponential backoff, for everything that waits longer after each failure."""


def doubled(first_seconds: float, failures: int, longest_seconds: float) -> float:
    """Return the delay after the n-th consecutive failure, counted from 1.

    >>> [doubled(10, failures, 60) for failures in (1, 2, 3, 4, 10**9)]
    [10.0, 20.0, 40.0, 60.0, 60.0]
    """
    # The exponent is bounded first, because a count from a damaged record could overflow a float.
    return float(min(first_seconds * 2.0 ** min(failures - 1, 32), longest_seconds))
