"""The manual builds as a site that needs no network."""

import json
import re

import pytest

from spec_tests.registry import load
from tests.repository.tree import ROOT
from tools import site, site_sources


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    """Build the site from this checkout, and return its folder."""
    folder = tmp_path_factory.mktemp("site")
    site.build(folder)
    return folder


def test_the_site_has_no_broken_link_and_its_search_has_the_rules(built):
    assert site.broken_links(built) == []
    assert "NS-AUT-01" in (built / "search.js").read_text("utf-8")


def test_the_site_follows_the_colour_scheme_of_the_system(built):
    """The automatic light/dark palette comes first, because the theme remembers the first match."""
    page = (built / "index.html").read_text("utf-8")
    palettes = re.findall(r'<input[^>]* data-md-color-media="([^"]*)"', page)
    assert palettes[0] == "(prefers-color-scheme)"


def test_a_search_for_an_identifier_finds_its_rule(built):
    """The search ranks titles above text, and only the rule has its identifier in a title."""
    items = json.loads((built / "search.json").read_text("utf-8"))["items"]
    for rule in load():
        found = [item["location"] for item in items if rule.id in item["title"]]
        assert found == [f"docs/rules/{rule.page}.html#{rule.id.lower()}"]


def test_a_rule_and_its_code_link_to_each_other(built):
    folder = built / "docs" / "rules"
    entry = (folder / "node-store.html").read_text("utf-8").partition('id="NS-AUT-05"')[2]
    links = re.findall(r'href="([^"]+\.py\.html)#([^"]+)"', entry.partition("</div>")[0])
    assert {page.split("/")[2] for page, _ in links} == {"gpustack_delivery", "spec_tests"}
    for page, function in links:
        below = (folder / page).read_text("utf-8").partition(f'id="{function}"')[2]
        assert 'node-store.html#NS-AUT-05"' in below.partition("</i></span>")[0]


def test_the_site_builds_each_stored_report_and_their_comparison_as_html(built):
    names = [f"reports/{file.stem}" for file in (ROOT / "docs/conformance/reports").glob("*.json")]
    for name in ("comparison", *names):
        page = (built / f"docs/conformance/{name}.html").read_text("utf-8")
        assert 'id="NS-AUT-05" data-tags=' in page


def test_a_function_is_marked_from_its_decorator_to_its_last_line():
    text = '\n"""a\n\nb"""\nclass A:\n    @cache\n    def f(self):\n        return "<b>"\nx = 1\n'
    page = site_sources.highlighted("a.py", text)
    marked = page.partition('id="A.f"')[2].partition("</i></span>")[0]
    assert re.findall(r'id="L(\d+)"', marked) == ["6", "7", "8"]
    assert "@cache" in marked
    assert "&lt;b&gt;" in marked


def test_missing_files_missing_anchors_and_remote_scripts_count_as_broken_links(tmp_path):
    wrong = ["#b", "b.html", "https://example.com/a.js"]
    links = "".join(f'<a href="{link}">' for link in (*wrong[:2], "#a", "https://example.com"))
    (tmp_path / "a.html").write_text(f'<p id="a">{links}<script src="{wrong[2]}">')
    assert site.broken_links(tmp_path) == [f"a.html: {link}" for link in wrong]


def test_every_page_is_in_the_navigation():
    """docs/index.md lists each page, but for those that only say where their content has moved."""
    docs = ROOT / "docs"
    listed = {docs / link for link in re.findall(r"\]\((.+?)\)", (docs / "index.md").read_text())}
    pages = {*docs.glob("*.md"), *docs.glob("reference/*.md")} - listed - {docs / "index.md"}
    assert [page.name for page in pages if not page.read_text().startswith("# Moved")] == []
