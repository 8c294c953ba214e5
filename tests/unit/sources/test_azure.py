"""What Microsoft documents for Blob Storage and Azurite does not do, and where a SAS may go."""

import logging
import traceback
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from urllib.parse import parse_qs, urlsplit

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import EVERYTHING, FileSelection, Omission
from gpustack_delivery.api_types.sources import RemoteSource, SourceKind
from gpustack_delivery.api_types.sources.containers import CREDENTIAL, SAS_KEY, sas_query
from gpustack_delivery.api_types.sources.expiry import expiry_of
from gpustack_delivery.api_types.sources.purposes import check_purpose
from gpustack_delivery.api_types.wire import parse_time
from gpustack_delivery.errors import RefusedError, SourceError
from gpustack_delivery.net.http import Http, TransportError
from gpustack_delivery.sources.buckets.client import Buckets
from tests.azurite import access_token
from tests.unit.origin import HANG_UP, Handler, Origin, ReceivedRequest, ResponseWriter

QUERY = "sv=2023-11-03&sp=rl&sig=dummy%2Bsignature%3D"
SAS = CREDENTIAL.read({SAS_KEY: QUERY}, "")
FOLDER = "acme/models/v1"
FILE = ManifestEntry("weights", 5, f"sha256:{0:064}")


@contextmanager
def account(handler: Handler) -> Iterator[tuple[Buckets, Origin, Http]]:
    with Origin(handler) as server, closing(Http(environment={})) as http:
        yield Buckets(f"acme={server.url}", http, SourceKind.AZURE_BLOB), server, http


def blob(name: str, size: int = 5, properties: str = "", metadata: str = "") -> str:
    encoded = ' Encoded="true"' if "%" in name else ""
    return (
        f"<Blob><Name{encoded}>v1/{name}</Name><Properties><Etag>0x1</Etag>{properties}"
        f"<Content-Length>{size}</Content-Length></Properties><Metadata>{metadata}</Metadata></Blob>"
    )


def page(*blobs: str, marker: str = "") -> bytes:
    return (
        '\ufeff<?xml version="1.0" encoding="utf-8"?><EnumerationResults>'
        f"<Blobs>{''.join(blobs)}</Blobs><NextMarker>{marker}</NextMarker></EnumerationResults>"
    ).encode()


def error(code: str, message: str = "No.") -> bytes:
    return (
        f'\ufeff<?xml version="1.0" encoding="utf-8"?><Error><Code>{code}</Code>'
        f"<Message>{message}\nRequestId:1\nTime:2026-01-01T00:00:00Z</Message></Error>"
    ).encode()


def test_a_listing_goes_on_after_an_empty_page_and_tells_folders_from_files() -> None:
    directory = "<ResourceType>directory</ResourceType>"
    pages = {
        "": page(blob("sub", 0, directory), blob("hollow", 0, directory), marker="2!a+b="),
        "2!a+b=": page(marker="3"),
        "3": page(
            blob("sub/weights"),
            blob("empty", 0),
            blob("odd%EF%BF%BF"),
            blob("stub", 0, metadata="<Hdi_isfolder>true</Hdi_isfolder>"),
        ),
    }

    def answer(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        wire.respond(200, pages[parse_qs(urlsplit(seen.target).query).get("marker", [""])[0]])

    with account(answer) as (hub, _, _):
        files, omitted = hub.open(FOLDER, SAS).listing(lambda _path: True, EVERYTHING)
    assert set(files) == {"sub/weights", "empty", "odd\uffff"}
    assert omitted == dict.fromkeys(("hollow/", "stub/"), Omission.EMPTY_FOLDER)


@pytest.mark.parametrize("body", [page(marker="again"), b"<html/>", page(blob("a", -1))])
def test_an_endless_or_unreadable_listing_is_an_outage(body: bytes) -> None:
    with account(lambda _, wire: wire.respond(200, body)) as (hub, _, _):
        with pytest.raises(SourceError) as caught:
            hub.list_present(FOLDER, SAS, EVERYTHING)
        assert caught.value.reason == "SourceUnavailable"


@pytest.mark.parametrize(
    ("status", "code", "reason"),
    [
        (400, "InvalidAuthenticationInfo", "AccessDenied"),
        (401, "NoAuthenticationInformation", "AccessDenied"),
        (403, "AuthenticationFailed", "AccessDenied"),
        (403, "AuthorizationFailure", "AccessDenied"),
        (403, "AccountIsDisabled", "AccessDenied"),
        (404, "ResourceNotFound", "AccessDenied"),
        (404, "ContainerNotFound", "AccessDenied"),
        (409, "PublicAccessNotPermitted", "AccessDenied"),
        (409, "ContainerBeingDeleted", "AccessDenied"),
        (404, "BlobNotFound", "InvalidManifest"),
        (409, "BlobArchived", "InvalidManifest"),
        (409, "BlobBeingRehydrated", "InvalidManifest"),
        (409, "AccountBeingCreated", "SourceUnavailable"),
        (500, "OperationTimedOut", "SourceUnavailable"),
        (500, "InternalError", "SourceUnavailable"),
        (503, "ServerBusy", "SourceUnavailable"),
        (403, "", "SourceUnavailable"),  # a firewall in between
        (404, "", "SourceUnavailable"),
    ],
)
def test_only_azures_own_refusal_denies_access(status: int, code: str, reason: str) -> None:
    with account(lambda _, wire: wire.respond(status, error(code))) as (hub, _, _):
        with pytest.raises(SourceError) as caught:
            hub.prove(FOLDER, "", [FILE], SAS)
        assert caught.value.reason == reason
        assert "RequestId" not in str(caught.value)


def test_blobs_with_the_same_etag_and_claimed_hash_are_not_reused_for_each_other() -> None:
    def answer(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        sums = f"{0:064}  mine\n{0:064}  theirs\n".encode()
        wire.respond(200, page(blob("mine"), blob("theirs")) if "comp=" in seen.target else sums)

    with account(answer) as (hub, _, _):
        mine, theirs = hub.list_tree(FOLDER, "", SAS, FileSelection())
    assert mine.content != theirs.content


@pytest.mark.parametrize("fault", ["echo", "redirect", "hang up", "garbage"])
def test_a_sas_is_in_no_error_and_follows_no_redirect(
    fault: str, caplog: pytest.LogCaptureFixture
) -> None:
    def answer(seen: ReceivedRequest, wire: ResponseWriter) -> object:
        if fault == "echo":
            wire.respond(403, error("AuthenticationFailed", "not dummy+signature= but"))
        elif fault == "redirect":
            wire.respond(307, Location=f"/moved?{QUERY}")
        elif fault == "garbage":
            wire.send(f"GET {seen.target}\r\n\r\n".encode())
        return HANG_UP

    caplog.set_level(logging.DEBUG)
    with account(answer) as (hub, server, http):
        with pytest.raises(SourceError) as caught:
            hub.resolve(FOLDER, "", SAS)
        said = f"{traceback.format_exception(caught.value)} {vars(caught.value)}"
        try:
            url = hub.file_url(FOLDER, "", FILE)
            with closing(http.stream(url, token=hub.signer(FOLDER, SAS))) as stream:
                said += stream.url
        except TransportError as failure:
            said += f"{traceback.format_exception(failure)} {vars(failure)}"
    assert "dummy" not in said + caplog.text
    assert {seen.target for seen in server.seen} == {
        f"/models/v1/{name}?{QUERY}" for name in ("SHA256SUMS", "weights")
    }


def test_only_the_parameters_of_a_sas_are_sent() -> None:
    text = (
        "?snapshot=1&sv=2023-11-03&comp=tags&versionid=1&rsct=text/html&sp=rl&sig=dummy+signature="
    )
    credential = CREDENTIAL.read({SAS_KEY: text}, "")
    assert credential is not None
    assert sas_query(credential) == QUERY


@pytest.mark.parametrize(
    "secret",
    [
        {SAS_KEY: "sv=2023-11-03&sp=rl"},
        {SAS_KEY: f"{QUERY}&si={'a' * 3000}"},
        {SAS_KEY: "AccountName=acme;AccountKey=ZHVtbXk="},
        {"token": "two\nlines"},
    ],
)
def test_anything_else_is_no_credential(secret: dict[str, str]) -> None:
    assert CREDENTIAL.read(secret, "") is None


@pytest.mark.parametrize("end", ["2030-01-02", "2030-01-02T00%3A00Z", "2030-01-02T00:00:00Z"])
def test_the_expiry_of_a_sas_is_known(end: str) -> None:
    secret = {SAS_KEY: f"ske=2031-01-01&se={end}&{QUERY}"}
    expiry = expiry_of(secret, CREDENTIAL.read(secret, ""), CREDENTIAL)
    assert expiry == parse_time("2030-01-02T00:00:00Z")


@pytest.mark.parametrize(
    ("token", "url", "is_sent"),
    [
        (QUERY, "https://acme.blob.core.windows.net", True),
        (access_token(), "https://acme.z7.blob.storage.azure.net", True),
        (
            access_token(audience="https://vault.azure.net"),
            "https://a1b.blob.core.windows.net",
            False,
        ),
        ("hf_dummy", "https://acme.blob.core.windows.net", False),
        (QUERY, "http://acme.blob.core.windows.net", False),
        (access_token(), "https://acme.blob.core.windows.net.example", False),
    ],
    ids=["sas", "entra", "other-audience", "other-token", "plain-http", "other-host"],
)
def test_without_an_annotation_a_credential_goes_only_to_microsoft(
    token: str, url: str, *, is_sent: bool
) -> None:
    source = RemoteSource(SourceKind.AZURE_BLOB, FOLDER)
    credential = source.credential({"token": token})
    assert credential is not None
    with nullcontext() if is_sent else pytest.raises(RefusedError, match="was not sent"):
        check_purpose({"metadata": {"name": "blob"}}, source, credential, lambda: url)
