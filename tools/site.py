"""Builds the manual as a site that works from a folder, and checks its links.

    python -m tools.site

The site mirrors the checkout: docs/alerts.md is docs/alerts.html. docs/index.md is its navigation.
Source files that pages link to become highlighted pages; see `tools.site_sources`.
The stored conformance reports become HTML pages, in place of their Markdown ones.
"""

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import yaml

from gpustack_delivery.version import build_version
from spec_tests.registry import load
from spec_tests.report import pages, submitted
from tools import site_sources

ROOT: Final = Path(__file__).resolve().parents[1]
_DOCS: Final = ROOT / "docs"
_THEME: Final = Path(__file__).with_name("theme")
_ENTRY: Final = re.compile(r"(?m)^(?:\||-) \[([^]]+)\]\(([^)#]+\.md)\)")
_LOCAL_LINK: Final = re.compile(r"(?<=\]\()(?![a-z]+:)[^)#\s]+")
_LIST_ITEM: Final = re.compile(r"(-|\d+\.) ")


def build(site: Path) -> None:
    """Write the site into a folder, in place of an earlier one."""
    linked: set[Path] = set()
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch, "source")
        config = Path(scratch, "mkdocs.yml")
        shutil.copytree(_DOCS, source / "docs")
        shutil.copytree(_THEME / "assets", source / "assets")
        for page, markdown in _markdown().items():
            text = _LOCAL_LINK.sub(partial(_on_site, page, linked), markdown)
            copy = source / page.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text("\n".join(_reindented(text)), "utf-8")
        for page, text in _reports().items():
            copy = source / page.relative_to(ROOT)
            copy.unlink()
            with_links = re.sub(r'(href="\.[^"]*)\.md\b', r"\1.html", text)
            copy.with_suffix(".html").write_text(with_links, "utf-8")
        own = {"nav": _navigation(), "copyright": f"gpustack-delivery {build_version()}"}
        config.write_text((_THEME / "config.yaml").read_text("utf-8") + yaml.safe_dump(own))
        command = [sys.executable, "-m", "zensical", "build", "--config-file", str(config)]
        subprocess.run(command, cwd=scratch, check=True)  # noqa: S603 - fixed words
        shutil.rmtree(site, ignore_errors=True)
        shutil.copytree(Path(scratch, "site"), site)
    (site / "404.html").unlink(missing_ok=True)  # its links suppose the root of a server
    site_sources.write(ROOT, linked, site)
    for page in _DOCS.glob("*.md"):
        # Alerts and messages give addresses such as docs/alerts.md#gpustackpodswait.
        forward = site / "docs" / page.name / "index.html"
        forward.parent.mkdir()
        forward.write_text(
            f'<script>location.replace("../{page.stem}.html"+location.hash)</script>'
        )


def _markdown() -> dict[Path, str]:
    """Return the text of every page, with the rules' links leading to single functions."""
    files = (*ROOT.glob("*.md"), *_DOCS.rglob("*.md"), *ROOT.glob("conformance/*/*.md"))
    rules = pages.render(ROOT, load(), pages.kept_verdicts(_DOCS), to_functions=True)
    texts = {file: file.read_text("utf-8") for file in files}
    return texts | {_DOCS / "rules" / name: text for name, text in rules.items()}


@cache
def _reports() -> dict[Path, str]:
    """Return the HTML of the stored reports, by the Markdown page that each replaces."""
    made = submitted.html_pages(submitted.read(_DOCS), load())
    return {_DOCS / name: text for name, text in made.items()}


def _on_site(page: Path, linked: set[Path], link: re.Match[str]) -> str:
    """Point a link at its target on the site; add a source file or folder to `linked`."""
    file = (page.parent / link[0]).resolve()
    if file in _reports():
        return f"{link[0].removesuffix('.md')}.html"
    if file.suffix == ".md" or file.is_relative_to(_DOCS) or not file.exists():
        return link[0]
    linked.add(file)
    return f"{link[0].rstrip('/')}.html"


def _reindented(text: str) -> Iterator[str]:
    """Yield the lines of a page, converted from GitHub's Markdown to that of Python-Markdown.

    The latter needs indents in multiples of four, a blank line before a list, and no backslash
    before a `|` in the code of a table.
    """
    fenced = False
    padding = ""
    in_list = False
    for line in text.splitlines():
        if not fenced:
            indent = len(line) - len(line.lstrip())
            padding = " " * (-indent % 4)
            if _LIST_ITEM.match(line) and not in_list:
                yield ""
            in_list = bool(_LIST_ITEM.match(line)) or (in_list and line.startswith(" "))
        if line.lstrip().startswith("```"):
            fenced = not fenced
        if line.startswith("|") and not fenced:
            yield re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), line)
        else:
            yield padding + line


def _navigation() -> list[dict[str, Any]]:
    index = _DOCS / "index.md"
    tabs: list[dict[str, Any]] = []
    for section in index.read_text("utf-8").split("\n## ")[1:]:
        title, _, body = section.partition("\n")
        entries = list(_entries(index, body))
        if not tabs:
            entries.append({"All pages": "docs/index.md"})
        tabs.append({title: entries})
    return tabs


def _entries(index: Path, text: str) -> Iterator[dict[str, Any]]:
    for title, link in _ENTRY.findall(text):
        page = (index.parent / link).resolve()
        name = page.relative_to(ROOT).as_posix()
        if page in _reports():
            yield {title: f"{name.removesuffix('.md')}.html"}
        elif page.name == "index.md":
            yield {title: [name, *_entries(page, page.read_text("utf-8"))]}
        else:
            yield {title: name}


def broken_links(site: Path) -> list[str]:
    """Return the links to a missing file or anchor, and all that would load from a network."""

    @cache
    def anchors(page: str) -> set[str]:
        return set(re.findall(r'\sid="([^"]+)"', Path(page).read_text("utf-8")))

    broken = set()
    for page in site.rglob("*.html"):
        found = re.findall(r'<(\w+)[^>]*?\s(?:href|src)="([^"]*)"', page.read_text("utf-8"))
        for tag, link in set(found):
            url = urlsplit(html.unescape(link))
            target = os.path.normpath(page.parent / (unquote(url.path) or page.name))
            if url.scheme or url.netloc:
                works = tag == "a" or url.scheme == "data"
            elif Path(target).is_file():
                works = not url.fragment or url.fragment in anchors(target)
            else:
                works = False
            if not works:
                broken.add(f"{page.relative_to(site)}: {link}")
    return sorted(broken)


if __name__ == "__main__":
    folder = ROOT / "build" / "site"
    build(folder)
    sys.stdout.write(f"Open {folder / 'index.html'}\n")
    problems = [f"broken link in {each}" for each in broken_links(folder)]
    if problems:
        sys.exit("\n".join(problems))
