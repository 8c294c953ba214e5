"""Writes source files as highlighted pages of the site.

The page of `a/b.py` is `a/b.py.html`. Each function is an element whose id is the function's name,
so a link such as `b.py.html#Store.publish` scrolls to the function and marks its lines. Rule
identifiers in the text link back to their rules.

The pages do not go through the site generator, which would add them all to the search.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from html import escape
from pathlib import Path
from typing import Final

from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import TextLexer, find_lexer_class_for_filename

from spec_tests.registry import load
from spec_tests.report import links
from spec_tests.rule_sources import functions

_RULE: Final = re.compile(r"\b[A-Z]{2}-[A-Z]{2,3}-\d{2}\b")
_PAGE: Final = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width,initial-scale=1">
<title>{path}</title>
<link rel="icon" href="{top}assets/images/favicon.png">
<link rel="stylesheet" href="{top}assets/tokens.css">
<link rel="stylesheet" href="{top}assets/source.css">
<header>
<nav><a href="{top}index.html">gpustack-delivery</a>
<a href="{top}docs/rules/index.html">Rules</a>{download}</nav>
<h1>{path}</h1>
</header>
<main>{body}</main>
</html>
"""


def write(root: Path, linked: Iterable[Path], site: Path) -> None:
    """Write a page for each linked file and folder below `root`, and for the folders' files."""
    rules = {rule.id: links.page(rule).replace(".md#", ".html#") for rule in load()}
    for file in {each for path in linked for each in (path, *_files_in(path))}:
        path = file.relative_to(root)
        top = "../" * (len(path.parts) - 1)
        page = site / f"{path}.html"
        page.parent.mkdir(parents=True, exist_ok=True)
        download = ""
        if file.is_dir():
            body = _listing(file)
        else:
            text = file.read_text("utf-8")
            body = _with_rule_links(highlighted(file.name, text), rules, top)
            if file.suffix != ".py":
                # Dashboards, alert rules and manifests are meant to be saved and used. The byte
                # order mark tells browsers the encoding.
                (site / f"{path}.txt").write_text(text, "utf-8-sig")
                download = f' <a href="{file.name}.txt">Plain text</a>'
        page.write_text(_PAGE.format(path=path, top=top, download=download, body=body), "utf-8")
    light = _token_colours("default")
    dark = _token_colours("github-dark")
    (site / "assets" / "tokens.css").write_text(
        f"@media not (prefers-color-scheme: dark) {{\n{light}\n}}\n"
        f"@media (prefers-color-scheme: dark) {{\n{dark}\n}}\n"
    )


def highlighted(name: str, text: str) -> str:
    """Return a file as HTML, with an element for each line and one around each function."""
    lexer_class = find_lexer_class_for_filename(name) or TextLexer
    lexer = lexer_class(stripnl=False)
    tokens = highlight(text, lexer, HtmlFormatter(nowrap=True)).removesuffix("\n").split("\n")
    lines = [f'<i id="L{number}">{line}\n</i>' for number, line in enumerate(tokens, 1)]
    if name.endswith(".py"):
        for anchor, function in functions(text):
            first = min(node.lineno for node in (function, *function.decorator_list))
            lines[first - 1] = f'<span class="function" id="{anchor}">{lines[first - 1]}'
            lines[function.end_lineno - 1] += "</span>"
    return f"<pre>{''.join(lines)}</pre>"


def _with_rule_links(body: str, rules: Mapping[str, str], top: str) -> str:
    def link(found: re.Match[str]) -> str:
        rule = found[0]
        if rule not in rules:
            return rule
        return f'<a href="{top}{rules[rule]}">{rule}</a>'

    return _RULE.sub(link, body)


def _files_in(path: Path) -> Iterator[Path]:
    return (file for file in sorted(path.glob("[!_.]*")) if file.is_file())


def _listing(folder: Path) -> str:
    names = (escape(file.name) for file in _files_in(folder))
    items = (f'<li><a href="{folder.name}/{name}.html">{name}</a></li>' for name in names)
    return f"<ul>{''.join(items)}</ul>"


def _token_colours(style: str) -> str:
    return "\n".join(HtmlFormatter(style=style).get_token_style_defs("pre"))
