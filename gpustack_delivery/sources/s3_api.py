"""One bucket behind the S3 interface: its URLs, signatures, listings and errors.

Only botocore's request signer is used, with the credential that the caller passes in. Nothing looks
for credentials in the environment or at a metadata service. No redirect is followed.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count, islice
from typing import Final
from urllib.parse import quote, unquote_plus, urlencode, urlsplit
from xml.etree import ElementTree

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import ReadOnlyCredentials

from gpustack_delivery.causes import Cause
from gpustack_delivery.decisions.endpoints import NamedEndpoint
from gpustack_delivery.decisions.refusals import (
    S3_WRONG_CLOCK,
    S3_WRONG_REGION,
    ServerKind,
    read_xml,
    s3_error_code,
)
from gpustack_delivery.errors import HubFault
from gpustack_delivery.net.http import CredentialFault, Http, HttpResponse
from gpustack_delivery.net.signing import Bearer, header_value
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.hub_api import (
    call,
    invalid,
    is_login_page,
    no_proof,
    read_first_byte,
    refusal_of,
    unavailable,
    with_reason,
)
from gpustack_delivery.vocabulary.manifest import ManifestEntry
from gpustack_delivery.vocabulary.patterns import (
    EVERYTHING,
    Omission,
    Patterns,
    check_walked,
    pattern_for,
)
from gpustack_delivery.vocabulary.settings import S3_ENDPOINTS
from gpustack_delivery.vocabulary.sources.buckets import HOST_LABELS, REGION, Folder

# At the debug level, botocore logs each session token and signature.
logging.getLogger("botocore").setLevel(logging.WARNING)

_DEFAULT_REGION: Final = "us-east-1"
_REGIONAL_HOST: Final = re.compile(
    r"(?:^|\.)s3(?:-fips)?[.-](?:dualstack\.)?([a-z]+(?:-[a-z]+)+-\d+)\.(?:vpce\.)?amazonaws\.com"
)
_VIRTUAL_HOSTS: Final = (".amazonaws.com", ".amazonaws.com.cn", ".aliyuncs.com")
_MAX_PAGES: Final = 1000
# Codes that a server sends only to a key that may read the object.
_OBJECT_STATES: Final = {
    "NoSuchKey": "was deleted while the bucket was checked; let the upload finish",
    "InvalidObjectState": "is archived; restore it",
}
_WRONG_KEYS: Final = {
    "InvalidAccessKeyId": "the server does not know the Secret's access key",
    "SignatureDoesNotMatch": "the Secret's secret key is not that of its access key",
    "ExpiredToken": "the Secret's session token has expired",
    "InvalidToken": "the Secret's session token is invalid",
    "InvalidTokenId": "the Secret's session token is invalid",
}


@dataclass(frozen=True, slots=True)
class StoredObject:
    """An object as it is listed; the server chooses its `etag` whenever it is written."""

    size_bytes: int
    etag: str


@dataclass(frozen=True, slots=True)
class SigV4:
    """Signs S3 requests with AWS Signature Version 4; implements `ports.Signer`.

    A `key` that is a single token is sent as a bearer token instead, and None is anonymous.
    """

    key: Token | None
    region: str
    bucket: str = ""  # rate limits are kept by signer, and one bucket's must not hold up another

    def headers(self, method: str, url: str) -> Mapping[str, str]:
        """Return the signed headers of a request. `Range` is not signed, so it can be added."""
        if self.key is None:
            return {}
        parts = self.key.parts()
        if len(parts) == 1:
            return Bearer(self.key).headers(method, url)
        key_id, secret, session = parts
        # A server would report such a key as a wrong region. That counts as an outage, so the
        # artifact would never be revoked.
        if re.search("[/,]", key_id.reveal()):
            raise CredentialFault(
                "the Secret's access key has a / or a comma; is it the secret key?"
            )
        key = ReadOnlyCredentials(header_value(key_id), secret.reveal(), header_value(session))
        request = AWSRequest(method, url)
        S3SigV4Auth(key, "s3", self.region).add_auth(request)
        return dict(request.headers.items())

    def renew(self, challenge: str) -> bool:
        """Return False: a refused S3 credential cannot be refreshed by logging in again."""
        return False

    def may_follow(self, url: str) -> bool:
        """Refuse every redirect, because whoever writes to a bucket may be able to cause one."""
        return False

    def out_of_bounds(self, url: str) -> str:
        """Explain a refused redirect without its host, which may contain the bucket's name."""
        return "a redirect to an address that the Settings do not name"


class BucketFolder:
    """A client for the objects below one prefix of a bucket, with one credential; thread-safe."""

    def __init__(
        self, http: Http, endpoint: NamedEndpoint, folder: Folder, key: Token | None
    ) -> None:
        self._http = http
        self.folder = folder
        self.signer = SigV4(key, _region_of(endpoint), folder.bucket)
        if _uses_virtual_host(endpoint, folder.bucket):
            parts = urlsplit(endpoint.url)
            self._url = f"{parts.scheme}://{folder.bucket}.{parts.netloc}"
        else:
            self._url = f"{endpoint.url}/{quote(folder.bucket)}"

    def url(self, path: str) -> str:
        """Return the URL of the object at a path below the prefix."""
        return f"{self._url}/{quote(self.folder.key(path), errors='surrogatepass')}"

    def get(self, path: str) -> HttpResponse:
        """Request an object that fits in memory; the response may have any status."""
        return call(self._http, "GET", self.url(path), self.signer, follow=False)

    def prove(self, entry: ManifestEntry) -> None:
        """Check that the credential can download an object, by reading its first byte.

        Raises:
            HubFault: the server does not send the object.
        """
        what = f"the object {entry.path!a:.200}"

        def refusal(response: HttpResponse) -> HubFault:
            state = _OBJECT_STATES.get(s3_error_code(response))
            if state:
                return invalid(f"{what} {state}")
            return self.refusal(response, what)

        read_first_byte(self._http, self.url(entry.path), self.signer, entry, refusal, follow=False)

    def read(self, path: str, stored: StoredObject) -> Iterator[memoryview]:
        """Yield an object's content; each piece is valid until the next.

        Raises:
            HubFault: it is refused, or is no longer the listed one.
            TransportFault: the connection failed.
        """
        same = {}
        if stored.etag:
            same["If-Match"] = f'"{stored.etag}"'
        view = memoryview(bytearray(1 << 20))
        size_bytes = 0
        with closing(self._http.stream(self.url(path), token=self.signer, headers=same)) as stream:
            if stream.status not in {200, 412}:
                said = bytes(view[: stream.read_into(view)])
                response = HttpResponse(stream.status, stream.headers, said, "")
                raise self.refusal(response, f"the object {path!a:.200}")
            while stream.status == 200 and (filled := stream.read_into(view)):
                size_bytes += filled
                yield view[:filled]
        if stream.status != 200 or size_bytes != stored.size_bytes:
            raise unavailable(f"the object {path!a:.200} changed while it was read")

    def objects(self, takes: Callable[[str], bool]) -> dict[str, StoredObject]:
        """Return the objects that `takes` selects, by path below the prefix; no folder markers.

        Raises:
            HubFault: the listing is refused, unreadable or too long.
        """
        return self.listing(takes, EVERYTHING)[0]

    def listing(
        self, takes: Callable[[str], bool], patterns: Patterns
    ) -> tuple[dict[str, StoredObject], dict[str, Omission]]:
        """Return the objects that `takes` selects, and the folders that a mount cannot reproduce.

        Those are empty folders, and folders whose marker object (`name/`) holds data. Folders that
        the patterns exclude are not returned.

        Raises:
            HubFault: the listing is refused, unreadable or too long.
        """
        prefix = self.folder.key("")
        found = dict[str, StoredObject]()
        markers = dict[str, int]()
        filled = set[str]()
        for seen, (key, stored) in enumerate(self._listed(prefix), 1):
            check_walked(seen)
            path = key.removeprefix(prefix)
            if not key.startswith(prefix) or not path:
                continue
            above = path.rstrip("/").rpartition("/")[0]
            while above and above not in filled:
                filled.add(above)
                above = above.rpartition("/")[0]
            if path.endswith("/"):
                markers[path[:-1]] = stored.size_bytes
            elif takes(path):
                found[path] = stored
        omitted = {}
        for folder, size_bytes in markers.items():
            if not patterns.may_keep_below(folder):
                continue
            if size_bytes:
                omitted[f"{folder}/"] = Omission.FOLDER_WITH_DATA
            elif folder not in filled:
                omitted[f"{folder}/"] = Omission.EMPTY_FOLDER
        # Some programs mark a folder by an empty object without a slash.
        files = {path: one for path, one in found.items() if one.size_bytes or path not in filled}
        return files, omitted

    def object_hint(self) -> str:
        """Return advice if the prefix names an object instead of a folder, or else ""."""
        prefix = self.folder.prefix
        if not prefix:
            return ""
        with suppress(HubFault):  # a policy may allow listings only below the prefix
            for key, stored in islice(self._listed(prefix), 1):
                if key == prefix and stored.size_bytes:
                    folder, _, name = prefix.rpartition("/")
                    return (
                        "the prefix names an object, not a folder: use the prefix "
                        f"{folder!a:.200}, and select {pattern_for(name)!r:.200} with "
                        "allowPatterns or --allow"
                    )
        return ""

    def lists(self, path: str) -> bool:
        """Return whether an object exists at a path below the prefix, according to a listing."""
        return bool(self.objects(lambda listed: listed == path))

    def first_paths(self, most: int) -> list[str]:
        """Return the paths of the first `most` objects below the prefix."""
        prefix = self.folder.key("")
        return [key.removeprefix(prefix) for key, _ in islice(self._listed(prefix), most)]

    def _listed(self, prefix: str) -> Iterator[tuple[str, StoredObject]]:
        query = {"encoding-type": "url", "list-type": "2", "prefix": prefix}
        for number in count(1):
            url = f"{self._url}/?{urlencode(sorted(query.items()), quote_via=quote)}"
            response = call(self._http, "GET", url, self.signer, follow=False)
            if response.status != 200:
                raise self.refusal(response, "the bucket", "s3:ListBucket")
            page = read_xml(response)
            yield from _contents(page)
            if page.findtext("{*}IsTruncated") != "true":
                return
            following = page.findtext("{*}NextContinuationToken")
            if not following or following == query.get("continuation-token") or number > _MAX_PAGES:
                raise unavailable("the bucket's listing does not come to an end")
            query["continuation-token"] = following

    def refusal(self, response: HttpResponse, what: str, action: str = "s3:GetObject") -> HubFault:
        """Return the fault for an unsuccessful response about `what`.

        Args:
            action: the request's name in a bucket's policy.
        """
        fault = self._meaning(response, what, action)
        return with_reason(fault, read_xml(response).findtext("{*}Message"))

    def _meaning(self, response: HttpResponse, what: str, action: str) -> HubFault:
        code = s3_error_code(response)
        status_text = f"HTTP {response.status} {code}".rstrip()
        if code == S3_WRONG_CLOCK:
            return unavailable(
                f"this machine's clock and the server's differ too much; set them, {status_text}"
            ).in_public()
        if response.status in {302, 303} and not code:  # S3 itself says 301 or 307
            if is_login_page(response.headers.get("Location", "")):
                return no_proof(response, f"a redirect to a login page, {status_text}")
            return unavailable(
                f"{action} was answered with a redirect, {status_text}, and a bucket's redirects "
                "are never followed; use an endpoint that sends the objects itself, which Hugging "
                "Face's S3 gateway does not, or copy them to another bucket"
            ).in_public()
        if code in S3_WRONG_REGION or 300 <= response.status < 400:
            stated = response.headers.get("X-Amz-Bucket-Region")
            if not stated:
                stated = read_xml(response).findtext("Region", "")
            region = self.signer.region
            if re.fullmatch(REGION, stated):
                region += f" but in {stated}"
            return unavailable(
                f"the bucket is not in this endpoint's region {region}, and no "
                f"redirect is followed; use an endpoint whose URL and region= in the Setting "
                f"{S3_ENDPOINTS.name} are the bucket's, {status_text}"
            )
        if code in _WRONG_KEYS:
            why = _WRONG_KEYS[code]
            return refusal_of(response, ServerKind.BUCKET, f" {code}", why=why, cause=None)
        shown = ""
        if code == "NoSuchBucket":  # no permission would help
            what = "the bucket"
            shown = f" {code}"
        elif code:
            shown = f" {code} for {action}"
        how = "with this key" if self.signer.key else "without a key"
        why = f"{Cause.UNREADABLE} {how}"
        return refusal_of(
            response, ServerKind.BUCKET, shown, why=why, cause=Cause.UNREADABLE, what=what
        )


def _region_of(endpoint: NamedEndpoint) -> str:
    configured = endpoint.values("region")
    if configured:
        return configured[-1]
    regional = _REGIONAL_HOST.search(urlsplit(endpoint.url).netloc)
    if regional:
        return regional[1]
    return _DEFAULT_REGION


def _uses_virtual_host(endpoint: NamedEndpoint, bucket: str) -> bool:
    """Return whether URLs have the bucket's name in their host rather than in their path."""
    if not HOST_LABELS.fullmatch(bucket):
        return False
    configured = endpoint.values("addressing")
    if configured:
        return configured[-1] == "virtual"
    # A wildcard certificate does not cover a name with dots.
    return urlsplit(endpoint.url).netloc.endswith(_VIRTUAL_HOSTS) and "." not in bucket


def _contents(page: ElementTree.Element) -> Iterator[tuple[str, StoredObject]]:
    unreadable = f"the bucket's listing cannot be read; {Cause.STAND_IN}, or it may be a console"
    if not page.tag.endswith("ListBucketResult"):
        raise unavailable(unreadable).because(Cause.STAND_IN).in_public()
    escaped = page.findtext("{*}EncodingType") == "url"
    for item in page.iterfind("{*}Contents"):
        # Not `findtext`: with a wildcard for the namespace it takes seconds for a full bucket.
        fields = {field.tag.rpartition("}")[2]: field.text or "" for field in item}
        key = fields.get("Key")
        size = fields.get("Size", "")
        if not key or not re.fullmatch("[0-9]{1,19}", size):
            raise unavailable(unreadable).because(Cause.STAND_IN).in_public()
        etag = fields.get("ETag", "").strip('"')
        if escaped:
            key = unquote_plus(key)
        yield key, StoredObject(int(size), etag)
