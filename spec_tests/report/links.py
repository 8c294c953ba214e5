"""Links from a rule to our docs and to the published contract."""

import os
from pathlib import Path
from typing import Final

from spec_tests.registry import Rule

RULES: Final = "docs/rules/index.md"

REVISION: Final = "aa96eb413a868585d700368f3bc26cfb22541723"
"""The commit on gpustack-operator's `main` that links name. Later ones move pages and headings."""

_CONTRACT: Final = f"https://github.com/gpustack/gpustack-operator/blob/{REVISION}/docs/modules"
_FOLDERS: Final = {"scheduling": "topology"}
"""The folders of the contract's pages that are not in `model-delivery`."""
_ANCHORS: Final = {
    "peer-sync#how-a-cold-node-pulls": "cold-node-pull",
    "peer-sync#what-a-peer-serves": "serving-cached-weights",
    "peer-sync#what-the-status-and-metrics-say": "status-and-metrics",
    "peer-sync#who-may-ask": "peer-authentication",
    "views#table-columns": "resources",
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
