"""Redirect targets, and when the credential is forwarded."""

import pytest

from gpustack_delivery.net.redirects import RedirectChain, RedirectRefusedError
from gpustack_delivery.redaction import Token

START = "https://hub.example/a/b"
TOKEN = Token("canary")


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
@pytest.mark.parametrize(
    ("location", "url", "kept"),
    [
        ("/c?d=1#e", "https://hub.example/c?d=1", True),
        ("c", "https://hub.example/a/c", True),
        ("https://HUB.example/c", "https://HUB.example/c", True),
        ("https://hub.example:443/c", "https://hub.example:443/c", True),
        ("https://hub.example:8443/c", "https://hub.example:8443/c", False),
        ("https://cdn.hub.example/c", "https://cdn.hub.example/c", False),
        ("https://hub.example./c", "https://hub.example./c", False),
        ("//other.example/c", "https://other.example/c", False),
        ("http://hub.example/c", "http://hub.example/c", False),
        ("http://hub.example:443/c", "http://hub.example:443/c", False),
        ("https://me:pw@hub.example/c", "https://hub.example/c", True),
        ("/caf\u00c3\u00a9 x", "https://hub.example/caf%C3%A9%20x", True),
    ],
)
def test_a_redirect_keeps_the_credential_only_for_the_same_origin(
    status: int, location: str, url: str, *, kept: bool
) -> None:
    chain = RedirectChain(START, TOKEN)
    assert chain.follow(status, location)
    assert chain.url == url
    assert chain.token == (TOKEN if kept else None)


@pytest.mark.parametrize(
    ("start", "target", "kept"),
    [
        ("http://hub.example/", "https://hub.example/", True),
        ("http://hub.example/", "https://other.example/", False),
        ("http://hub.example/", "https://hub.example:8443/", False),
        ("http://hub.example:8080/", "https://hub.example:8080/", True),
        ("http://hub.example:8080/", "https://hub.example/", False),
        ("https://hf.co/a", "https://huggingface.co/a", True),
        ("https://huggingface.co/a", "https://hf.co/a", True),
        ("http://hf.co/a", "https://huggingface.co/a", True),
        ("https://modelscope.cn/a", "https://www.modelscope.cn/a", True),
        ("https://hf.co/a", "http://huggingface.co/a", False),
        ("https://hf.co/a", "https://huggingface.co:8443/a", False),
        ("https://hf.co/a", "https://cdn-lfs.huggingface.co/a", False),
        ("https://hf.co.example/a", "https://huggingface.co/a", False),
        ("https://hf.co/a", "https://www.modelscope.cn/a", False),
        ("https://mirror.example/a", "https://huggingface.co/a", False),
    ],
)
def test_https_upgrades_and_hub_aliases_keep_the_credential(
    start: str, target: str, *, kept: bool
) -> None:
    chain = RedirectChain(start, TOKEN)
    chain.follow(301, target)
    assert chain.token == (TOKEN if kept else None)


@pytest.mark.parametrize(
    ("status", "location"), [(200, "/c"), (304, "/c"), (300, "/c"), (302, None), (302, "")]
)
def test_only_a_redirect_status_with_a_location_is_followed(
    status: int, location: str | None
) -> None:
    chain = RedirectChain(START, TOKEN)
    assert not chain.follow(status, location)
    assert chain.url == START


@pytest.mark.parametrize(
    "location", ["ftp://x/", "file:///etc/passwd", "https://[x/", "https://h:99999/"]
)
def test_an_invalid_target_is_refused(location: str) -> None:
    with pytest.raises(RedirectRefusedError) as caught:
        RedirectChain(START, None).follow(302, location)
    assert location not in str(caught.value)
