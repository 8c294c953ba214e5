"""The API server's identity towards extension servers.

They trust the X-Remote-* headers of requests with a client certificate of the request-header CA,
which the ConfigMap `kube-system/extension-apiserver-authentication` publishes.
"""

import json
import re
from collections.abc import Iterator
from urllib.parse import quote

from emulator.certificates import Authority
from emulator.contracts import Caller, Json
from emulator.features import Features

CLIENT_NAME = "front-proxy-client"
CONFIGURATION = "extension-apiserver-authentication"
READER = "extension-apiserver-authentication-reader"
AGGREGATOR_USER = Caller("system:kube-aggregator", ("system:masters",))
"""The user of availability checks and discovery requests."""

_REMOTE = "x-remote-"
_KEPT_IN_NAMES = "!#$&'*+-.^_`|~"
_WORD = re.compile(r"[^-]+")


class FrontProxy:
    """The client certificate and X-Remote-* headers that are sent to extension API servers."""

    def __init__(self, features: Features, client_ca_pem: str) -> None:
        """`client_ca_pem` is the CA of ordinary client certificates, for the ConfigMap."""
        authority = Authority("front-proxy-ca")
        self.authority_pem = authority.certificate_pem
        self.pair = authority.issue(CLIENT_NAME, client=True)
        self._client_ca_pem = client_ca_pem
        self._sends_uid = features.minor >= 33

    def headers(self, caller: Caller) -> Iterator[tuple[str, str]]:
        """Yield the X-Remote-* headers of a caller."""
        yield "X-Remote-User", caller.name
        if self._sends_uid and caller.uid:
            yield "X-Remote-Uid", caller.uid
        for group in caller.groups:
            yield "X-Remote-Group", group
        for key, values in caller.extra.items():
            for value in values:
                yield _canonical(f"X-Remote-Extra-{quote(key, safe=_KEPT_IN_NAMES)}"), value

    def objects(self) -> Iterator[Json]:
        """Yield the ConfigMap with the CAs and header names, and the Role that may read it."""
        meta = {"namespace": "kube-system"}
        data = {
            "client-ca-file": self._client_ca_pem,
            "requestheader-allowed-names": json.dumps([CLIENT_NAME]),
            "requestheader-client-ca-file": self.authority_pem,
            "requestheader-extra-headers-prefix": '["X-Remote-Extra-"]',
            "requestheader-group-headers": '["X-Remote-Group"]',
        }
        if self._sends_uid:
            data["requestheader-uid-headers"] = '["X-Remote-Uid"]'
        data["requestheader-username-headers"] = '["X-Remote-User"]'
        yield {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {**meta, "name": CONFIGURATION},
            "data": data,
        }
        rule = {
            "apiGroups": [""],
            "resources": ["configmaps"],
            "resourceNames": [CONFIGURATION],
            "verbs": ["get", "list", "watch"],
        }
        yield {
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "Role",
            "metadata": {
                **meta,
                "name": READER,
                "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
                "annotations": {"rbac.authorization.kubernetes.io/autoupdate": "true"},
            },
            "rules": [rule],
        }


def is_identity_header(header: str) -> bool:
    """Return whether a header carries an identity; a client's is never forwarded."""
    lower = header.lower()
    return lower == "authorization" or lower.startswith((_REMOTE, "impersonate-"))


def _canonical(name: str) -> str:
    """Return a header name as a Go program writes it: a capital letter after each hyphen."""
    return _WORD.sub(lambda word: word[0][:1].upper() + word[0][1:].lower(), name)
