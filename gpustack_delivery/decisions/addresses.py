"""Validates hub endpoints, proxies, repositories, images and object names.

Each `…_problem` returns a message, or None for a valid value. A URL may hold a password, so a
message quotes at most its scheme, or the names in an address at Azure.
"""

import ipaddress
import json
import re
from typing import Final
from urllib.parse import urlsplit

from gpustack_delivery.api_types.sources import HOST_ALIASES, containers
from gpustack_delivery.api_types.sources.buckets import GOOGLE_STORAGE, Folder
from gpustack_delivery.errors import ConfigurationError

# The host names of the public hubs, each with its canonical endpoint.
PUBLIC_HUBS: Final = {
    # Not treated as an alias, because the redirect from this host drops the token.
    "www.huggingface.co": "https://huggingface.co",
    **{name: f"https://{host}" for alias, host in HOST_ALIASES.items() for name in (alias, host)},
}
# What surrounds an address that is copied from a text.
PUNCTUATION: Final = " \t\r\n/,;.'\"`<>()[]\u2018\u2019\u201c\u201d"
# After a repository's name, these are followed by a revision and then by a path.
FILE_PAGES: Final = {"blob", "resolve", "raw", "view", "edit", "blame"}
REVISION_PAGES: Final = {*FILE_PAGES, "tree", "commit", "commits"}
_OTHER_KINDS: Final = {
    "datasets": "a dataset",
    "spaces": "a Space",
    "studios": "a Studio",
    "collections": "a collection",
    "papers": "a paper",
    "kernels": "a kernel",
    "buckets": "a Hugging Face bucket",
}
_OTHER_KIND: Final = re.compile(
    # Without a site, datasets/NAME is the model of an owner called "datasets".
    rf"(?:(?:hf://|(?:https?://)?[^/]+\.[^/]+/)(?:api/(?:v1/)?)?|(?=[^/]+/[^/]+/[^/]))"
    rf"({'|'.join(_OTHER_KINDS)})/"
    r"|(?:.*/)?(datasets|spaces)--"
)
_MANUAL: Final = "docs/own-weights.md"
_COPY_FILES: Final = f"copy the files to a bucket or a registry; see {_MANUAL}"
_COPY: Final = f"which is not supported: {_COPY_FILES}"
_AS_CLAIM: Final = (
    "use the source persistentVolumeClaim, or to cache it on nodes, serve it as a bucket; "
    f"see {_MANUAL}#from-nfs-or-a-claim"
)
_OWN_URLS: Final = {
    "s3": r"s3[an]?://|https://(?:[^/]+\.)?s3[.-][^/]*amazonaws\.com",
    "oci": r"(?:oci|oras|docker)://",
}
"""The URL prefixes that belong to the `s3` and `oci` members of `spec.source`."""
# Patterns for other storage that users paste as a repository, each with its error message.
_OTHER_PLACES: Final = {
    _OWN_URLS[
        "s3"
    ]: f"names an S3 bucket: use the source s3, or s3://BUCKET/PREFIX in a command; see {_MANUAL}",
    r"(?:oss|r2|cos|obs|tos|minio)://": (
        f"names a bucket: use the source s3, with its S3 API; see {_MANUAL}#naming-the-servers"
    ),
    r"(?:file|nfs|smb)://": f"names a folder: {_AS_CLAIM}",
    r"mlflow(?:-artifacts)?:/|(?:models|runs):/": f"names MLflow, {_COPY}",
    _OWN_URLS["oci"]: (
        f"names a registry: use the source oci or image, or oci:// in a command; see {_MANUAL}"
    ),
    r"pvc://": f"names a claim: {_AS_CLAIM}",
    r"gc?s://|https://storage\.(?:googleapis|cloud\.google)\.com/": (
        f"names Google Cloud Storage: use the source s3 at the endpoint {GOOGLE_STORAGE}, with an "
        "HMAC key or a ServiceAccount's identity; see docs/short-lived-logins.md"
    ),
    r"https://[^/]+\.file\.core\.windows\.net/": f"names Azure Files: {_AS_CLAIM}",
    r"(?:az|azure|abfss?|wasbs?)://|https://(?:[^/]+\.core\.windows\.net|portal\.azure\.com)/": (
        "names Azure Storage: use the source azureBlob with the account, container and prefix, or "
        "https://ACCOUNT.blob.core.windows.net/CONTAINER/PREFIX in a command"
    ),
    r"ollama://|(?:https?://)?(?:registry\.)?ollama\.(?:com|ai)/": f"names Ollama, {_COPY}",
    r"ngc://|https://[^/]*ngc\.nvidia\.com/": f"names NVIDIA NGC, {_COPY}",
    r"kaggle://|https://(?:www\.)?kaggle\.com/": f"names Kaggle, {_COPY}",
    r"https://(?:www\.)?civitai\.com/": f"names Civitai, {_COPY}",
    r"(?:https://|git@)?git(?:hub|lab)\.com[/:]": f"names a Git host that is no model hub, {_COPY}",
    # At a model hub, a repository's name may end like a file's. A mirror is known by the revision's
    # page in its file URLs, or by an ending that repositories have. That can miss one, so the
    # advice covers both.
    r"https?://(?!(?:www\.)?(?:huggingface|hf|modelscope)\b)[^/?#]+"
    rf"(?:/(?!(?:{'|'.join(sorted(REVISION_PAGES))})/[^/?#]+/)[^/?#:@]*)+"
    r"\.(?!(?:git|en|cpp)\b)(?:[a-z]{2,}\d?|h5|7z)(?:[?#]|$)": (
        "names a file on a web server, which is not supported: write a hub's repository as "
        f"OWNER/NAME, or {_COPY_FILES}"
    ),
}
_OTHER_SCHEME: Final = re.compile(
    r"(?!(?:git\+)?(?:https?|ssh|git|hf|huggingface|ms|modelscope):)[a-z][a-z0-9+-]{1,15}://"
)
_MAX_LENGTH: Final = 2048
# One part of a repository name: 1 to 96 characters, with no "-" or "." at either end (AR-RES-04).
_REPOSITORY_PART: Final = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,94}[A-Za-z0-9_])?")
# [registry/]path[:tag][@digest]
_IMAGE: Final = re.compile(
    r"(?:(?:[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)*|\[[0-9a-fA-F:]+\])(?::[0-9]{1,5})?/)?"
    r"[a-z0-9]+(?:(?:[._]|__|-+|/)[a-z0-9]+)*"
    r"(?::[A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?(?P<digest>@sha256:[0-9a-f]{64})?"
)
_OBJECT_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")


def endpoint_problem(url: str) -> str | None:
    """Return why a URL cannot be a hub's endpoint, or None."""
    problem = _url_problem(url, "https://mirror.example")
    if problem:
        return problem
    if "?" in url or "#" in url:
        return "must not have a query or a fragment"
    return None


def proxy_problem(url: str) -> str | None:
    """Return why a URL cannot be a proxy's, or None."""
    return _url_problem(url, "http://proxy.example:3128")


def _url_problem(url: str, example: str) -> str | None:
    if len(url) > _MAX_LENGTH or not url.isprintable() or " " in url or "\\" in url:
        return "must be a URL without spaces, backslashes or control characters"
    try:
        parts = urlsplit(url)
        host = parts.hostname
        port = parts.port
    except ValueError:
        port = 0
    if port == 0:
        return "must be a URL with a valid host and port"
    if parts.scheme not in {"http", "https"} or not host:
        return f"must be an absolute http or https URL with a host, such as {example}"
    if "@" in parts.netloc:
        return "must not hold credentials"
    return None


def object_name_problem(name: str) -> str | None:
    """Return why a text is not a valid name for a Kubernetes object, or None."""
    if _OBJECT_NAME.fullmatch(name) and ".." not in name:
        return None
    return "must be an object's name: lowercase letters, digits, '-' and '.'"


def require_object_name(flag: str, name: str) -> None:
    """Raise a ConfigurationError unless a flag's value is a valid name for a Kubernetes object."""
    problem = object_name_problem(name)
    if problem:
        raise ConfigurationError(f"{flag} {problem}: {name!r}")


def listening_problem(host: str) -> str | None:
    """Return why a text is not an IP address to listen on, or None."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return "must be an IPv4 or IPv6 address such as 0.0.0.0 or ::"
    return None


def is_repository(name: str) -> bool:
    """Return whether a text is a valid repository name for a model hub: `NAME` or `OWNER/NAME`.

    Rule: AR-RES-04.
    """
    parts = name.split("/")
    # Leftovers of a pasted URL; no repository has such a name.
    if parts[0].lower() in PUBLIC_HUBS or name.endswith(".git"):
        return False
    return len(parts) <= 2 and all(
        _REPOSITORY_PART.fullmatch(part) and "--" not in part and ".." not in part for part in parts
    )


def unserved_problem(text: str, source: str = "") -> str | None:
    """Return an error if a text names something other than a model at a model hub.

    Examples are a dataset, a bucket and a Git host. The result is None if the text is not
    recognized, or if it is a URL for the member of `spec.source` that `source` names.
    """
    at_azure = containers.read_url(text[:_MAX_LENGTH])
    if at_azure:
        return _azure_correction(at_azure[1], has_sas="sig=" in text)
    plain = text[:_MAX_LENGTH].strip(PUNCTUATION).lower()
    for place, problem in _OTHER_PLACES.items():
        if not re.match(place, plain):
            continue
        if place == _OWN_URLS.get(source):
            return None
        return problem
    found = _OTHER_KIND.match(plain)
    if found:
        kind = found[1] or found[2]
        return f"names {_OTHER_KINDS[kind]}, but only models are delivered: {_COPY_FILES}"
    found = _OTHER_SCHEME.match(plain)
    if found:
        return f"names storage by {found[0]}, {_COPY}"
    return None


def _azure_correction(folder: Folder, *, has_sas: bool) -> str:
    member = {"account": folder.endpoint or "ACCOUNT", "container": folder.bucket or "CONTAINER"}
    if folder.prefix:
        member["prefix"] = folder.prefix
    problem = f"names Azure Storage: write the source as azureBlob: {json.dumps(member)}"
    if has_sas:
        problem += f", and put the SAS into its Secret, under the key {containers.SAS_KEY}"
    return problem


def unserved_kind(text: str) -> str | None:
    """Return the first part of `unserved_problem`, such as "names an S3 bucket", without advice."""
    problem = unserved_problem(text)
    return problem.partition(": ")[0] if problem else None


def is_image(reference: str, *, pinned: bool = False) -> bool:
    """Return whether a text is an image reference; `pinned` requires a digest."""
    if len(reference) > _MAX_LENGTH:
        return False
    found = _IMAGE.fullmatch(reference)
    if found is None:
        return False
    return found["digest"] is not None or not pinned


def plain_text_problem(text: str) -> str | None:
    """Return why a text is not one printable line, or None."""
    if len(text) > _MAX_LENGTH or not text.isprintable() or "\N{REPLACEMENT CHARACTER}" in text:
        return "must be one line of plain text"
    return None
