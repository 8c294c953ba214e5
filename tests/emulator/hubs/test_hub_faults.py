"""Selection of requests by fault rules, and injected statuses."""

from __future__ import annotations

from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

import pytest

from emulator.hubs import (
    HuggingFaceHub,
    Status,
)
from tests.emulator.hubs.conftest import ask, content_url, tree_url, with_model


@pytest.fixture
def hub(hub: HuggingFaceHub) -> HuggingFaceHub:
    return with_model(hub)


def test_rule_picks_place_path_method_and_count(hub: HuggingFaceHub) -> None:
    """A rule applies only to matching requests, after `skip` and at most `times` times."""
    rule = hub.faults.add(Status(503), at="resolve", path="*.json", method="GET", skip=1, times=2)
    url = f"{hub.url}/org/model/resolve/main"
    assert ask(f"{url}/sub/a.txt").status == 200
    assert ask(f"{url}/config.json", "HEAD").status == 200
    assert ask(tree_url(hub)).status == 200
    assert [ask(f"{url}/config.json").status for _ in range(4)] == [200, 503, 503, 200]
    assert rule.hits == 2


@pytest.mark.parametrize(
    ("at", "statuses"),
    [
        ("info", (418, 200, 200, 302, 200)),
        ("tree", (200, 418, 200, 302, 200)),
        ("resolve", (200, 200, 418, 418, 200)),
        ("bytes", (200, 200, 418, 302, 418)),
        ("cdn", (200, 200, 200, 302, 418)),
        ("whoami", (200, 200, 200, 302, 200)),
        ("any", (418, 418, 418, 418, 418)),
    ],
)
def test_places(hub: HuggingFaceHub, at: str, statuses: tuple[int, ...]) -> None:
    """Each place is the endpoint it says; `bytes` is wherever a file's content comes from."""
    content = content_url(hub)
    hub.faults.add(Status(418), at=at)
    urls = [
        f"{hub.url}/api/models/org/model",
        tree_url(hub),
        f"{hub.url}/org/model/resolve/main/config.json",
        f"{hub.url}/org/model/resolve/main/model.bin",
        content,
    ]
    assert tuple(ask(url).status for url in urls) == statuses
    assert ask(f"{hub.url}/api/whoami-v2").status == (418 if at in {"whoami", "any"} else 401)


def test_status_with_retry_after(hub: HuggingFaceHub) -> None:
    """Retry-After comes as seconds, as a date, or as anything; other headers as they are."""
    when = datetime(2026, 1, 1, 0, 2, tzinfo=UTC)
    for value in (120, when, "soon", None):
        hub.faults.add(
            Status(429, "slow down", retry_after=value, headers=[("RateLimit", '"api";r=0;t=9')]),
            at="tree",
            times=1,
        )
    seconds, date, text, none = (ask(tree_url(hub)) for _ in range(4))
    assert {answer.status for answer in (seconds, date, text, none)} == {429}
    assert seconds.headers["retry-after"] == "120"
    assert parsedate_to_datetime(date.headers["retry-after"]) == when
    assert text.headers["retry-after"] == "soon"
    assert "retry-after" not in none.headers
    assert none.headers["ratelimit"] == '"api";r=0;t=9'
    assert none.body == b"slow down"
