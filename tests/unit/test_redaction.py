"""Redaction under concurrency, which depends on the Python version's `weakref`."""

import sys

from gpustack_delivery.redaction import WITHHELD, Token, redact


def test_redaction_tolerates_tokens_that_are_created_concurrently() -> None:
    """`redact` works while new `Token` objects are created, as every Kubernetes request does.

    A profile hook stands in for the other thread.
    """
    tokens = [Token("canary-4711")]
    before = sys.getprofile()
    sys.setprofile(lambda *_: tokens.append(Token("other")))
    try:
        redacted = redact("canary-4711")
    finally:
        sys.setprofile(before)
        tokens.clear()
    assert redacted == WITHHELD
