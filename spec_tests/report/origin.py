"""Where a report comes from: the suite's version, its commit and a fingerprint of its tests."""

import hashlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping
from functools import cache
from importlib.metadata import distribution
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

_SUITE: Final = Path(__file__).resolve().parent.parent
_PACKAGE: Final = distribution("gpustack-delivery")
SUITE_VERSION: Final = _PACKAGE.version
CHECKSUM: Final = "sha256"
"""The key in report.json that holds the hash of the rest of the report."""


@cache
def commit() -> str:
    """Return the commit of the checkout, the archive, or what pip installed; "" if unknown."""
    installed = json.loads(_PACKAGE.read_text("direct_url.json") or "{}")
    return _commit_of(_SUITE.parent) or archived_commit(_SUITE) or installed_commit(installed)


def archived_commit(suite: Path) -> str:
    """Return the commit that `git archive` has written into a copy of the suite, or ""."""
    written = (suite / "report" / "archive.txt").read_text("ascii").strip()
    if not re.fullmatch("[0-9a-f]{40,}", written):
        return ""
    return written[:12]


def installed_commit(installed: Mapping[str, Any]) -> str:
    """Return the commit that pip installed, given its direct_url.json, or "" if it is unknown.

    The commit of a local checkout counts only while that checkout still has the installed tests.
    """
    if "vcs_info" in installed:
        return str(installed["vcs_info"].get("commit_id", ""))[:12]
    source = Path(unquote(urlsplit(installed.get("url", "")).path))
    if "archive_info" in installed:  # `make release` leaves the wheel in the checkout's dist/
        source = source.parent.parent
    if not source.is_absolute() or _fingerprint(source / _SUITE.name) != tests_fingerprint():
        return ""
    return _commit_of(source)


def _commit_of(checkout: Path) -> str:
    git = shutil.which("git")
    if not git or not (checkout / ".git").exists():
        return ""

    def ask(*words: str) -> str:
        command = [git, "-C", str(checkout), *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - fixed words
        return done.stdout.strip()

    head = ask("rev-parse", "--verify", "--short=12", "HEAD")
    # No test depends on docs/, where one run stores its report before the next begins.
    if head and ask("status", "--porcelain", "--untracked-files=no", "--", ":!docs"):
        return f"{head}-dirty"
    return head


@cache
def tests_fingerprint() -> str:
    """Return a hash of the tests and their helpers; the code that writes reports is left out."""
    return _fingerprint(_SUITE)


def _fingerprint(suite: Path) -> str:
    digest = hashlib.sha256()
    for file in sorted(suite.rglob("*.py")):
        if file.parent.name != "report":
            digest.update(f"{file.relative_to(suite).as_posix()}\0".encode() + file.read_bytes())
    return digest.hexdigest()[:8]


def checksum(document: Mapping[str, Any]) -> str:
    """Return the hash of a report. It reveals a careless edit, but anyone can compute it anew."""
    content = {key: value for key, value in document.items() if key != CHECKSUM}
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()


def local_folders(implementation: Iterable[Path]) -> Mapping[str, str]:
    """Return this machine's folders, longest first, with what a report shows in their place."""
    named = {
        Path(tempfile.gettempdir()): "<tmp>",
        Path.home(): "<home>",
        Path(sys.base_prefix, "lib"): "<python>",
        Path(sys.prefix): "<python>",
        _SUITE.parent: "<suite>",
        **dict.fromkeys(implementation, "<implementation>"),
        Path.cwd(): ".",
    }
    folders = {str(folder): name for folder, name in named.items() if folder != folder.parent}
    return dict(sorted(folders.items(), key=lambda pair: -len(pair[0])))


def without_folders(text: str, folders: Mapping[str, str]) -> str:
    """Replace this machine's folders in a text with their placeholders, such as `<tmp>`."""
    pattern = "|".join(map(re.escape, folders))
    start = r"(?:(?<![\w./>-])|(?<=://)|(?<=\\[nt]))"
    return re.sub(rf"{start}({pattern})(?![\w-]|\.\w)", lambda found: folders[found[1]], text)
