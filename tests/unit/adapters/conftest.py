"""The HTTP client and the mocked responses that the adapter tests share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
import responses

from gpustack_delivery.adapters.http import Http


@pytest.fixture
def http() -> Iterator[Http]:
    """Yield a client that ignores the machine's proxy variables."""
    with closing(Http(environment={})) as http:
        yield http


@pytest.fixture
def web() -> Iterator[responses.RequestsMock]:
    """Mock `requests`; every registered response must be used."""
    with responses.RequestsMock() as web:
        yield web
