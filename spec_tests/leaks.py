"""Searches logs, objects and the cache for hub tokens, API tokens and URL signatures."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from spec_tests import oracle
from spec_tests.observe import files_with_secret

_SIGNATURE: Final = re.compile(r"[Ss]ignature=([^&]{8,})")
_WRITTEN: Final = (
    ("v1", "Event"),
    ("v1", "ConfigMap"),
    (oracle.API, "ModelArtifact"),
    (oracle.API, "NodeModelStore"),
)
_SHOWN: Final = 6
"""How much of a secret a finding shows."""


def signatures(queries: Iterable[str]) -> set[str]:
    """Return the signatures in the query strings of signed URLs."""
    return {found for query in queries for found in _SIGNATURE.findall(query)}


def by_rule(exposed: Sequence[str], stored: Sequence[str]) -> Mapping[str, list[str]]:
    """Group findings by rule: `exposed` are in logs and objects, `stored` in the cache."""
    rules = {"NS-DL-22": [*exposed, *stored], "NS-FR-08": [*exposed]}
    return {rule: findings for rule, findings in rules.items() if findings}


def in_text(text: str, where: str, secrets: Iterable[str]) -> Iterator[str]:
    """Yield a finding, with the redacted line, for each secret in a text."""
    for secret in secrets:
        if secret not in text:
            continue
        line = next(line for line in text.splitlines() if secret in line)
        shown = line.strip().replace(secret, f"{secret[:_SHOWN]}…")[:200]
        yield f"{where} holds the secret {secret[:_SHOWN]}…: {shown}"


def in_objects(api: Any, secrets: Iterable[str]) -> Iterator[str]:
    """Yield a finding for each secret that an object of the cluster shows."""
    known = list(secrets)
    for version, kind in _WRITTEN if known else ():
        for found in api.list(version, kind):
            yield from in_text(str(found), f"{kind} {found['metadata']['name']}", known)


def in_files(root: Path, secrets: Iterable[str]) -> Iterator[str]:
    """Yield a finding for each secret below a folder."""
    for secret in secrets:
        for file in files_with_secret(root, secret):
            yield f"the cache's file {file} holds the secret {secret[:_SHOWN]}…"
