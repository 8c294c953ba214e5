"""`source.azureBlob`: how a prefix of a container is named, and how Secrets hold its credential."""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote

from gpustack_delivery.api_types.sources.buckets import Folder, Layout
from gpustack_delivery.api_types.sources.credentials import BEARER_TOKEN, TOKEN_KEY, SecretFormat
from gpustack_delivery.api_types.sources.expiry import claims_of
from gpustack_delivery.redaction import Token

SAS_KEY: Final = "AZURE_STORAGE_SAS_TOKEN"
# The other names are those of the Blob CSI driver and of Flux.
_SAS_KEYS: Final = (SAS_KEY, "azurestorageaccountsastoken", "sasKey", TOKEN_KEY)
# Only these parameters are sent. Others, such as `snapshot` or `comp`, would let a tenant change
# what a request reads, and so prove access to content that they cannot read. `rsct` and `rsce` set
# the type and encoding of the answer, which could make it look like a proxy's page or an outage.
_SAS_PARAMETER: Final = re.compile(
    r"(?:^|[?&]|SharedAccessSignature=)(sv|ss|srt|sp|se|st|spr|sip|sr|si|sig|sdd|ses|scid|skoid"
    r"|sktid|skt|ske|sks|skv|skdutid|saoid|suoid|sduoid|rsc[cdl])=([^&;\s]*)"
)
_SIGNATURE: Final = re.compile("[?&]sig=")
# The portal shows a SAS without its ?, so people append it to an address without one.
_START_OF_SAS: Final = re.compile(r"\?|&?(?:sv|sp|se|st|si|skoid)=[^/?&]*&|&sig=")
# Servers drop a request with a very long URL, which would look like an outage.
_LONGEST_SAS: Final = 2048
_HOST: Final = (
    r"(?P<account>[a-z0-9]{3,24})(?:\.z\d+)?\.(?:blob|dfs)\."
    r"(?:core\.(?:windows\.net|chinacloudapi\.cn|usgovcloudapi\.net)|storage\.azure\.net)"
)
_ADDRESSES: Final = (
    rf"(?:https?|az|azure|abfss?)://(?P<host>{_HOST})(?:/(?P<container>[^/?#]*)(?P<path>[^?#]*))?",
    rf"(?:abfss?|wasbs?)://(?P<container>[^/@?#]*)@(?P<host>{_HOST})(?P<path>/[^?#]*)?",
    r"(?:az|azure|abfss?)://(?P<container>[^/@?#]*)(?P<path>/[^?#]*)?",
    r"https://portal\.azure\.com/.*storageAccounts%2F(?P<account>[a-z0-9]{3,24})/path/"
    r"(?P<container>[a-z0-9-]+)(?P<path>%2F[^/?#]*)?(?:/[^?#]*)?",
)
# The last one is the ID of the application Azure Storage in every Entra tenant.
_AUDIENCE: Final = re.compile(
    rf"https://(?:storage\.azure\.com|{_HOST})/?|e406a681-f3d4-42a8-90b6-c2b029497af1"
)


class _Containers(Layout):
    endpoint_field = "account"
    bucket_field = "container"
    bucket_name = re.compile(r"(?=.{3,63}$)[a-z0-9]+(?:-[a-z0-9]+)*|\$web")
    bucket_characters = "3 to 63 lowercase letters, digits and single '-'"
    scheme = "az://"

    def problems(self, folder: Folder) -> Iterator[tuple[str, str]]:
        problems = dict(super().problems(folder))
        yield from problems.items()
        if "prefix" not in problems and _SIGNATURE.search(folder.prefix):
            yield "prefix", f"must not hold a SAS: put that into a Secret, under the key {SAS_KEY}"

    def address_problems(self, member: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
        for field, problem in super().address_problems(member):
            pasted = read_url(member[field]) if field == "checksums" else None
            if pasted and pasted[1].prefix:
                yield (
                    field,
                    f"{problem}; perhaps {self.scheme}{pasted[1].bucket}/{pasted[1].prefix}",
                )
            else:
                yield field, problem


LAYOUT: Final = _Containers()


def account_at(url: str) -> str | None:
    """Return the account's name if a URL is that of a storage account at Microsoft, or None."""
    found = re.fullmatch(f"https://{_HOST}", url)
    return found["account"] if found else None


def without_sas(address: str) -> str:
    """Return an address up to where a SAS begins, or all of it if it has none."""
    if not _SIGNATURE.search(address):
        return address
    return _START_OF_SAS.split(address, maxsplit=1)[0]


def read_url(text: str) -> tuple[str, Folder] | None:
    """Read an address as the portal, azcopy, KServe, Hadoop or fsspec write it; ignore its query.

    Returns:
        the account's URL and the folder, or None for any other text. Parts that the address lacks
        are "": `az://CONTAINER/PREFIX` names no account.
    """
    text = without_sas(text.strip())
    for address in _ADDRESSES:
        found = re.fullmatch(rf"{address}(?:[?#].*)?", text, re.IGNORECASE)
        if found is None:
            continue
        parts = found.groupdict("")
        account = parts.get("account", "").lower()
        # Data Lake's host serves the same files through another API.
        host = parts.get("host", f"{account}.blob.core.windows.net").lower()
        url = f"https://{host.replace('.dfs.', '.blob.')}" if account else ""
        path = unquote(parts["path"]) if text.startswith("http") else parts["path"]
        # azcopy copies the content of a folder if its address ends in /*.
        prefix = path.rstrip("/").removesuffix("/*").strip("/")
        return url, Folder(account, parts["container"], prefix)
    return None


def sas_query(credential: Token) -> str | None:
    """Return a SAS as the query of a URL, or None if the credential is an Entra access token."""
    query, *signature = credential.parts()
    return query.reveal() if signature else None


def _read_credential(secret: Mapping[str, str], repository: str) -> Token | None:
    """Return the SAS from a token, a URL or a connection string, or else the access token."""
    for key in _SAS_KEYS:
        text = Token.of_text(secret.get(key, "")).reveal()
        # Not `parse_qsl`, which would turn the + of an unescaped signature into a space.
        sas = {name: unquote(value) for name, value in _SAS_PARAMETER.findall(text)}
        escaped = {name: quote(value, safe="", errors="replace") for name, value in sas.items()}
        query = "&".join(f"{name}={value}" for name, value in escaped.items())
        if sas.get("sig") and len(query) <= _LONGEST_SAS:
            # The signature is a part in both spellings, so that it is redacted on its own too.
            return Token.of_parts(query, escaped["sig"], sas["sig"])
    bearer = BEARER_TOKEN.read(secret, repository)
    return bearer if bearer and len(bearer.parts()) == 1 else None


def _end_of_sas(credential: Token) -> str | None:
    """Return the expiry of a SAS, which may be a date alone, or None if it states none."""
    end = dict(parse_qsl(sas_query(credential))).get("se")
    return f"{end}T00:00Z" if end and "T" not in end else end


def _is_meant_for(
    _secret: Mapping[str, str], _repository: str, token: Token, server_url: Callable[[], str]
) -> bool:
    """Return whether a credential for Azure Storage goes to Microsoft, and so to no tenant."""
    for_storage = sas_query(token) or _AUDIENCE.fullmatch(str(claims_of(token).get("aud")))
    return bool(for_storage and account_at(server_url()))


CREDENTIAL: Final = SecretFormat(
    frozenset(_SAS_KEYS),
    _read_credential,
    f"the Secret {{name}} needs a SAS in the key {SAS_KEY}, or an Entra access token in the key "
    "token. An account key or a client secret is not used: make a SAS that may read and list",
    is_meant_for=_is_meant_for,
    own_expiry=_end_of_sas,
)
