"""Generates docs/rules, the stored reports' Markdown pages and the tables in docs/.

    python -m spec_tests.report.pages docs

The verdicts come from the last complete run of the suite here,
`build/spec-report/in-process/report.json`. They are kept beside the pages in `verdicts.json`, so
that the pages can be made again, and compared, without a run. `make docs` runs this module.
"""

import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from emulator.terminal import Parser
from spec_tests.levels import level_of
from spec_tests.registry import Rule, RuleCatalogue, load
from spec_tests.report import recordings, submitted
from spec_tests.report.links import REVISION, contract
from spec_tests.report.verdicts import Verdict
from spec_tests.rule_sources import Place, implementations, marked_tests

TITLES: Final[Mapping[str, str]] = {
    "node-store": "Node Model Store",
    "artifact": "Model Artifact",
    "prefetch": "Model Prefetch",
    "operations": "Model Store Operations",
    "peer-sync": "Node-to-Node Sync",
    "views": "Views",
    "scheduling": "Scheduling",
}
"""The title of each page in docs/rules, in the order of the index."""

_ROOT: Final = Path(__file__).resolve().parents[2]
_REPORT: Final = Path("build/spec-report/in-process/report.json")
_VERDICTS: Final = "rules/verdicts.json"
_NOTE: Final = "<!-- Made by `make docs` from spec_tests/rules; an edit here is lost. -->\n"


def read_verdicts(report: Path) -> dict[str, str]:
    """Return the verdicts of a report.json, by rule identifier."""
    document = json.loads(report.read_text(encoding="utf-8"))
    return {rule["id"]: rule["verdict"] for rule in document["rules"]}


def render(
    root: Path, registry: RuleCatalogue, verdicts: Mapping[str, str], *, to_functions: bool = False
) -> dict[str, str]:
    """Return the content of every page of docs/rules, by its name.

    Args:
        to_functions: whether links lead to functions, which only the site can show. The committed
            pages link to files, so that renaming a function or adding a test leaves them alone.
    """
    implemented = implementations(root)
    tested = marked_tests(root)
    reports = submitted.read(root / "docs")
    pages = {"index.md": _index(registry, verdicts)}
    for page, title in TITLES.items():
        rules = [rule for rule in registry if rule.page == page]
        parts = [f"# {title}\n", _NOTE, _legend(reports)]
        section = ""
        for rule in rules:
            if rule.section != section:
                section = rule.section
                parts.append(f"## {section.replace('-', ' ').capitalize()}\n")
            code, tests = implemented.get(rule.id, []), tested.get(rule.id, [])
            if not to_functions:
                code, tests = _files_of(code), _files_of(tests)
            parts.append(_rule(rule, _badges(rule, verdicts, reports), _links(rule, code, tests)))
        pages[f"{page}.md"] = "\n".join(parts)
    return pages


def kept_verdicts(docs: Path) -> dict[str, str]:
    """Return the verdicts that the committed pages show, by rule identifier."""
    kept: dict[str, str] = json.loads((docs / _VERDICTS).read_text(encoding="utf-8"))
    return kept


def _files_of(places: Iterable[Place]) -> list[Place]:
    return [Place(path) for path in sorted({place.path for place in places})]


def _legend(reports: Sequence[submitted.SubmittedReport]) -> str:
    """Return the paragraph that says where a page's verdicts come from."""
    sentences = [
        "Each rule shows its [verdict](../conformance-reports.md#verdicts) for our implementation "
        "on the target `in-process`."
    ]
    if reports:
        sentences.append(
            "Its other verdicts are from [the stored reports]"
            "(../conformance.md#submitted-reports), and are about the versions that those name."
        )
    sentences.append(
        "The manual explains [levels](../conformance-reports.md#levels) and "
        "[*seen at*](../conformance-reports.md#rules).\n"
    )
    return " ".join(sentences)


def _rule(rule: Rule, badges: Iterable[str], links: Iterable[str]) -> str:
    """Return one rule's entry. Its heading makes it a result of its own in the site's search."""
    parts = [
        '<div class="rule" markdown>',
        f'### <a id="{rule.id}"></a>{rule.id}',
        f'<span class="verdicts" data-search-exclude>{" ".join(badges)}</span>',
        rule.text,
    ]
    if rule.adds:
        parts.append(f"*[Our addition](../conformance-reports.md#our-additions):* {rule.adds}")
    parts += [f"<sub data-search-exclude>{' · '.join(links)}</sub>", "</div>\n"]
    return "\n\n".join(parts)


def _badges(
    rule: Rule, verdicts: Mapping[str, str], reports: Sequence[submitted.SubmittedReport]
) -> Iterator[str]:
    """Yield a rule's verdict on each target that claims it, linked to any stored report."""
    verdict = verdicts.get(rule.id, "untested")
    yield f'<span class="{verdict}">in-process: **{verdict}**</span>'
    for report in reports:
        if report.document["levels"].get(level_of(rule.id)) == "not claimed":
            continue
        for found in report.document["rules"]:
            if found["id"] == rule.id:
                verdict = Verdict(found["verdict"])
                link = f"[{report.label}: **{verdict}**](../{report.page}#{rule.id})"
                yield f'<span class="{verdict}">{link}</span>'


def _links(rule: Rule, code: Sequence[Place], tests: Sequence[Place]) -> Iterator[str]:
    """Yield the items of a rule's footer: its links, its level and where it can be observed.

    Links to test functions are numbered, because their names are long.
    """
    yield f"[Contract]({contract(rule)})"
    if code:
        yield "Code: " + ", ".join(_link(f"`{_label(place)}`", place) for place in code)
    if tests:
        yield "Tests: " + ", ".join(
            _link(f"test&nbsp;{number}" if place.function else f"`{_label(place)}`", place)
            for number, place in enumerate(tests, 1)
        )
    yield f"level {level_of(rule.id)}"
    seen = f"seen at {', '.join(rule.seen)}"
    if rule.clock:
        seen += ", over time"
    yield seen


def _label(place: Place) -> str:
    """Return the text of a link to code: `Class.method`, `module.function` or a file's name."""
    file = PurePosixPath(place.path)
    if not place.function:
        return file.name
    if "." in place.function:
        return place.function
    return f"{file.stem}.{place.function}"


def _link(text: str, place: Place) -> str:
    """Return a Markdown link from docs/rules to a source file, or to a function in it."""
    if not place.function:
        return f"[{text}](../../{place.path})"
    return f'[{text}](../../{place.path}#{place.function} "{place.path}: {place.function}")'


def _index(registry: RuleCatalogue, verdicts: Mapping[str, str]) -> str:
    counted = [verdicts.get(rule.id, "untested") for rule in registry]
    lines = [
        "# Rules\n",
        _NOTE,
        "The *contract* is the model delivery that gpustack-operator documents. These pages "
        "restate it as rules that can be tested from outside. Each rule links to its section of "
        "the contract, to the code that enforces it in our implementation, and to its tests.\n",
        "The table counts the [verdicts](../conformance-reports.md#verdicts) for our "
        "implementation on the target `in-process`. "
        f"[All stored reports](../{submitted.COMPARISON}) are shown side by side on a page of "
        "their own.\n",
        f"Specification: {registry.specification}. The links to the contract lead to "
        f"gpustack-operator at commit `{REVISION[:12]}`.\n",
        "| page | rules | passed | passed in part | other verdicts | untested |",
        "| --- | --: | --: | --: | --: | --: |",
    ]
    for page, title in TITLES.items():
        of_page = [verdicts.get(rule.id, "untested") for rule in registry if rule.page == page]
        lines.append(f"| [{title}]({page}.md) {_counts(of_page)}")
    lines.append(f"| all {_counts(counted)}")
    return "\n".join(lines) + "\n"


def _counts(verdicts: Sequence[str]) -> str:
    passed = verdicts.count("passed")
    partly = verdicts.count("passed-in-part")
    untested = verdicts.count("untested")
    others = len(verdicts) - passed - partly - untested
    return f"| {len(verdicts)} | {passed} | {partly} | {others} | {untested} |"


def main(arguments: Sequence[str]) -> int:
    """Write the pages under a documentation folder; return the exit status."""
    parser = Parser(prog="python -m spec_tests.report.pages", description=main.__doc__)
    parser.add_argument("docs", metavar="DOCS", help="the folder that holds recordings.md")
    docs = parser.parse_args(arguments).docs
    if not os.path.isfile(f"{docs}/recordings.md"):  # noqa: PTH113 - never raises
        parser.error(f"argument DOCS: {docs!r} is no documentation folder: it has no recordings.md")
    try:
        reports = submitted.read(Path(docs))
    except submitted.EditedReport as error:
        parser.error(str(error))
    folder = Path(docs) / "rules"
    folder.mkdir(parents=True, exist_ok=True)
    kept = folder.parent / _VERDICTS
    report = _ROOT / _REPORT
    verdicts = {}
    if report.exists():
        verdicts = read_verdicts(report)
    elif kept.exists():
        verdicts = kept_verdicts(folder.parent)
    kept.write_text(json.dumps(verdicts, indent=1) + "\n", encoding="utf-8")
    registry = load()
    for name, content in render(_ROOT, registry, verdicts).items():
        (folder / name).write_text(content, encoding="utf-8")
    (folder.parent / submitted.FOLDER).mkdir(parents=True, exist_ok=True)
    for name, content in submitted.markdown_pages(reports, registry).items():
        (folder.parent / name).write_text(content, encoding="utf-8")
    recorded = folder.parent / "recordings.md"
    page = recordings.fill(_ROOT, recorded.read_text(encoding="utf-8"))
    recorded.write_text(page, encoding="utf-8")
    conformance = folder.parent / "conformance.md"
    page = conformance.read_text(encoding="utf-8")
    table = submitted.table(reports)
    conformance.write_text(recordings.between_marks(page, table), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
