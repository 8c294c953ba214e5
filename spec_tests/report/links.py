"""Links from a rule to our docs and to the published contract."""

import os
from pathlib import Path
from typing import Final

from spec_tests.registry import Rule

RULES: Final = "docs/rules/index.md"

REVISION: Final = "0421f1cc6b1b9c75df6e4c23fd8fd12136607e98"
"""The commit of gpustack-operator that links name. Its main branch moves pages and headings."""

_CONTRACT: Final = f"https://github.com/gpustack/gpustack-operator/blob/{REVISION}/docs/modules"
_FOLDERS: Final = {"scheduling": "topology"}
"""The folders of the contract's pages that are not in `model-delivery`."""
_ANCHORS: Final = {
    "node-store#configuration-ownership": "who-writes-what",
    "node-store#download-and-verification": "materialization",
    "node-store#mounting-cached-weights": "the-volume-a-consumer-mounts",
    "prefetch#cache-resources": "the-three-objects",
    "scheduling#placement-of-node-delivered-models": (
        "a-node-delivered-model-prefers-the-nodes-holding-it"
    ),
}
"""The sections whose headings at `REVISION` differ from those that the rules cite."""


def page(rule: Rule, folder: str = "docs/rules") -> str:
    """Return the link to a rule in the manual; `folder` is the path to docs/rules."""
    return f"{folder}/{rule.page}.md#{rule.id}"


def rules_from(folder: Path) -> str:
    """Return the relative path from a folder to docs/rules, or "" outside the checkout."""
    checkout = Path(__file__).resolve().parents[2]
    start = folder.resolve()
    index = checkout / RULES
    if not index.exists() or not start.is_relative_to(checkout):
        return ""
    return os.path.relpath(index.parent, start)


def contract(rule: Rule) -> str:
    """Return the URL of the section of gpustack-operator's documentation that states a rule."""
    folder = _FOLDERS.get(rule.page, "model-delivery")
    return f"{_CONTRACT}/{folder}/{rule.page}.md#{_ANCHORS.get(rule.doc, rule.section)}"
