"""Searches logs, objects and files for hub tokens, API tokens and URL signatures."""

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from spec_tests import contract
from spec_tests.observe import files_with_secret

_SIGNATURE: Final = re.compile(r"[Ss]ignature=([^&]{8,})")
_WRITTEN: Final = (
    ("v1", "Event"),
    ("v1", "ConfigMap"),
    (contract.API, "ModelArtifact"),
    (contract.API, "NodeModelStore"),
)
_SHOWN_CHARACTERS: Final = 6
"""How much of a secret a finding shows."""
_CONTEXT_CHARACTERS: Final = 80
"""How much of the line a finding shows on each side of the secret."""


def search(world: Any, folders: Iterable[Path]) -> Mapping[str, list[str]]:
    """Describe the secrets in a world's log, objects and folders, by the rule they break."""
    queries = (entry.query for entry in world.hub.requests.entries(host="cdn"))
    signatures = {found for query in queries for found in _SIGNATURE.findall(query)}
    tokens = {*world.planted, *world.backend.secrets} - {""}
    texts = {"the log": world.log.text}
    if tokens or signatures:
        texts.update(_objects(world))

    def in_texts(kind: str, secrets: set[str]) -> Iterator[str]:
        for where, text in texts.items():
            for secret in sorted(secrets):
                if secret in text:
                    shown = excerpt(text, secret, tokens | signatures)
                    yield f"{where} must hold no {kind}, but has: {shown}"

    exposed = list(in_texts("token", tokens))
    signed = list(in_texts("signature of a URL", signatures))
    stored = [leak for root in folders for leak in _in_files(root, world.planted - {""})]
    by_rule = {"NS-DL-22": [*exposed, *stored], "NS-FR-08": [*exposed, *signed]}
    return {rule: findings for rule, findings in by_rule.items() if findings}


def excerpt(text: str, secret: str, others: Iterable[str] = ()) -> str:
    """Return the words around a secret in a text, with it and all other secrets masked."""
    line = next(line for line in text.splitlines() if secret in line).strip()
    for each in sorted({secret, *others}, key=len, reverse=True):
        line = line.replace(each, _masked(each))
    position = line.find(_masked(secret))
    start = max(position - _CONTEXT_CHARACTERS, 0)
    end = position + len(_masked(secret)) + _CONTEXT_CHARACTERS
    shown = line[start:end]
    if start > 0:
        shown = "…" + shown
    if end < len(line):
        shown += "…"
    return shown


def _masked(secret: str) -> str:
    return f"<the secret {secret[:_SHOWN_CHARACTERS]}…>"


def _objects(world: Any) -> Mapping[str, str]:
    """Return all versions of the objects that the programs may have written, by kind and name."""
    versions = [
        (kind, found) for version, kind in _WRITTEN for found in world.api.list(version, kind)
    ]
    kinds = {kind for _, kind in _WRITTEN}
    replaced = (write.before for write in world.history.writes())
    versions += [(found["kind"], found) for found in replaced if found.get("kind") in kinds]
    lines: dict[str, list[str]] = {}
    for kind, found in versions:  # Namespaces may share a name.
        lines.setdefault(f"{kind} {found['metadata']['name']}", []).append(str(found))
    return {where: "\n".join(each) for where, each in lines.items()}


def _in_files(root: Path, secrets: Iterable[str]) -> Iterator[str]:
    """Yield a message for each file below a folder that has a secret in its name or content."""
    for secret in secrets:
        for file in files_with_secret(root, secret):
            yield f"no file may hold a hub token, but {root.name}/{file} has {_masked(secret)}"
