"""Redaction under concurrency, which depends on the Python version's `weakref`."""

from __future__ import annotations

import sys

from gpustack_delivery.redaction import WITHHELD, Token, redact


def test_redaction_tolerates_tokens_that_are_created_concurrently() -> None:
    """Every Kubernetes request creates a Token; a profile hook stands in for that other thread."""
    tokens = [Token("canary-4711")]
    before = sys.getprofile()
    sys.setprofile(lambda *_: tokens.append(Token("other")))
    try:
        redacted = redact("canary-4711")
    finally:
        sys.setprofile(before)
        tokens.clear()
    assert redacted == WITHHELD
