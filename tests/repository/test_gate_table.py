"""The checks of `make gate` are targets of the Makefile, and declare every file that they read."""

from __future__ import annotations

import ast
import json
import re
import shlex
import subprocess
import sys

import pytest

from spec_tests.needs import PROBES
from spec_tests.registry import load
from spec_tests.report import origin, submitted
from spec_tests.report.run_info import RunInfo
from spec_tests.report.verdicts import TestOutcome as Outcome
from spec_tests.report.verdicts import TestResult as Result
from spec_tests.report.verdicts import judge
from spec_tests.report.writer import write
from tests.gate import results, storing
from tests.gate.inputs import Snapshot, is_input
from tests.gate.parts import BY_NAME, GATE, KIND, hosted_jobs, with_prerequisites
from tests.gate.runner import command_of
from tests.repository.tree import PACKAGES, ROOT, imports, sources
from tests.slow import SLOW

MAKEFILE = (ROOT / "Makefile").read_text("utf-8")
TARGETS = set(re.findall(r"(?m)^([a-z][a-z0-9-]*):", MAKEFILE))
_READS_A_PAGE = re.compile(
    r'(?m)(ROOT|parents\[\d\]).*(["/]docs\b|\.md")|^from tools import|"git", "grep"'
)


def test_every_part_runs_targets_of_the_makefile():
    for part in GATE:
        _, *words = shlex.split(command_of(part))
        assert {word for word in words if "=" not in word} <= TARGETS, part.name


def test_some_target_runs_each_folder_of_tests():
    folders = {file.relative_to(ROOT).parts[1] for file in ROOT.glob("tests/**/test_*.py")}
    assert folders <= set(re.findall(r"tests/(\w+)", MAKEFILE))


def test_the_list_of_slow_tests_names_only_files_that_exist():
    assert [each for each in SLOW if not any(ROOT.glob(f"{each.partition('::')[0]}*"))] == []


@pytest.mark.manual
def test_every_target_is_described_in_make_help_or_in_contributing():
    in_help = set(re.findall(r"(?m)^([a-z-]+):.*## ", MAKEFILE))
    page = (ROOT / "CONTRIBUTING.md").read_text("utf-8")
    first_cells = re.findall(r"(?m)^\| (.*?) \|", page.partition("### Other targets")[2])
    assert TARGETS - in_help <= set(re.findall(r"`([a-z0-9-]+)`", " ".join(first_cells)))
    assert len(in_help) <= 17


def test_a_file_of_a_new_kind_is_an_input_of_every_part_that_runs_code():
    others = [part.name for part in GATE if not is_input("new/kind.json", part.inputs)]
    assert others == ["workflows"]


def test_every_skip_for_a_missing_program_names_a_probe():
    """Each "needs X" skip reason names a requirement that the suite can check for.

    Otherwise `make gate` cannot tell that X is still missing, and repeats the tests every time.
    """
    texts = "\n".join(source.text for source in sources("tests", "spec_tests"))
    needs = re.findall(r'(?:skip\(|reason=)"needs ([^"]*)"', texts)
    assert set(needs) <= {*PROBES, "a cluster"}


def test_a_new_floor_repeats_no_long_part():
    floors = "tests/code_coverage/expected.toml"
    repeated = {part.name for part in GATE if is_input(floors, part.inputs)}
    assert repeated == {"check", "quick", "coverage", "newest", "store-results", "manual"}


def test_a_part_comes_after_those_whose_output_it_reads():
    for position, part in enumerate(GATE):
        assert set(part.after) <= {earlier.name for earlier in GATE[:position]}


def test_go_example_names_both_of_its_parts():
    chosen = [part.name for part in with_prerequisites(["go-example"])]
    assert chosen == ["go-edits", "go-reports"]


def test_the_hosted_jobs_run_each_hosted_part_once():
    run = [part.name for job in hosted_jobs() for part in with_prerequisites([job])]
    assert sorted(run) == sorted(part.name for part in GATE if not part.not_hosted)


@pytest.mark.parametrize(
    ("file", "readers"),
    [
        ("tests/engines/job.py", {"engines"}),
        ("tests/mutants/legal.py", {"mutants"}),
        ("tests/performance/far.py", {"figures", "upgrades"}),
        ("tests/soak/steps.py", {"soak-full", "upgrades"}),
        ("tests/tutorial/follow.py", {"tutorial"}),
        ("tools/measure.py", {"figures"}),
    ],
)
def test_a_repair_of_one_long_check_repeats_only_the_parts_that_use_it(file, readers):
    repeated = {part.name for part in GATE if is_input(file, part.inputs)}
    general = {"check", "quick", "slow", "coverage", "newest", "store-results", "manual"}
    assert repeated - general == readers


def test_no_input_imports_a_file_of_tests_or_tools_that_is_not_an_input():
    files = {source.module: source for source in sources("spec_tests", "tests", "tools")}
    for source in sources(*PACKAGES):
        imported = [files[module] for module, _ in imports(source) if module in files]
        for part in GATE:
            if is_input(_name(source), part.inputs):
                left_out = [
                    _name(each) for each in imported if not is_input(_name(each), part.inputs)
                ]
                assert left_out == [], f"{part.name} needs them for {_name(source)}"


def _name(source):
    return source.path.relative_to(ROOT).as_posix()


def test_a_test_that_reads_the_manual_has_the_marker():
    """After a change to the docs alone, `make gate` reruns only the tests marked `manual`."""
    unmarked = []
    for source in sources("tests/unit", "tests/repository", "tests/emulator", "tests/network"):
        if source.path.samefile(__file__) or re.search(r"pytestmark = .*\.manual", source.text):
            continue
        for statement in source.tree.body if _READS_A_PAGE.search(source.text) else ():
            text = ast.get_source_segment(source.text, statement)
            markers = map(ast.unparse, getattr(statement, "decorator_list", ()))
            if _READS_A_PAGE.search(text) and "pytest.mark.manual" not in markers:
                unmarked.append(f"{_name(source)}:{statement.lineno}")
    assert unmarked == []


@pytest.mark.parametrize(
    ("part", "files"),
    [
        ("cluster-newest", "tests/cluster/*.py"),
        ("cluster-oldest", "tests/cluster/*.py"),
        ("cluster-life", "tests/cluster/life/*.py"),
        ("tutorial", "tests/tutorial/*.py"),
        ("engines", "tests/engines/*.py"),
        ("upgrades", "tests/soak/*.py"),
    ],
)
def test_a_part_names_the_pages_that_it_follows(part, files):
    lines = [line for file in ROOT.glob(files) for line in file.read_text("utf-8").splitlines()]
    read = re.findall(r"([\w-]+\.md)\"", "\n".join(filter(_READS_A_PAGE.search, lines)))
    assert set(read) <= {page.rpartition("/")[2] for page in BY_NAME[part].follows}


@pytest.mark.slow
def test_the_examples_are_proved_without_the_code_that_is_not_their_input():
    program = """
import sys, conformance.go.prove, conformance.minimal.prove, spec_tests.conftest, spec_tests.plugin
import conftest, gpustack_delivery.__main__
gpustack_delivery.__main__.load("conformance", "name")
for module in list(sys.modules.values()):
    print(getattr(module, "__file__", ""))
"""
    listed = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True)  # noqa: S603 - our own code
    loaded = [line.removeprefix(f"{ROOT}/") for line in listed.splitlines()]
    product = [name for name in loaded if name.startswith("gpustack_delivery/")]
    assert product
    for part in BY_NAME["go-edits"], BY_NAME["go-reports"], BY_NAME["promises"]:
        assert [name for name in product if not is_input(name, part.inputs)] == []


@pytest.fixture
def docs(tmp_path, monkeypatch):
    """Enter a fake checkout with the reports of `make gate`'s checks; return its docs folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(storing, "LATEST_VERSION", "0.0.1")
    subprocess.run(["git", "init", "--quiet"], check=True)  # noqa: S607 - on PATH
    (tmp_path / ".gitignore").write_text(".gate/\n")
    (tmp_path / "docs" / submitted.FOLDER).mkdir(parents=True)
    registry = load()
    rules = list(registry.rules)
    info = RunInfo("cluster", "ours", "1", (), "a command", 0)

    def report(folder, chosen, commit="abc"):
        tests = [Result(f"test-{rule}", (rule,), Outcome.PASSED, 1) for rule in chosen]
        write(folder, info, registry, judge(registry, tests, {}), commit)

    for number, part in enumerate(KIND):
        report(results.output_folder(part), rules[number :: len(KIND)], commit=f"commit-{number}")
    report(results.output_folder(BY_NAME["conformance"]), rules)
    for program in "go-plugin", "go-worker":
        report(results.output_folder(BY_NAME["go-reports"]) / program, rules)
    results.output_folder(BY_NAME["figures"]).mkdir(parents=True)
    (results.output_folder(BY_NAME["figures"]) / "performance.json").write_text("figures")
    return tmp_path / "docs"


def pass_parts(*, without=(), repeated=()):
    """Record as passed the checks of `make gate` whose output `store-results` reads.

    Those in `without` get no result, and those in `repeated` pass at their second start.
    """
    for name in BY_NAME["store-results"].after:
        if name not in without:
            passed = results.Result(results.Outcome.PASSED, starts=2 if name in repeated else 1)
            results.store(BY_NAME[name], Snapshot().hash_of(BY_NAME[name]), passed)


def stored_files(docs):
    return sorted(file.name for file in docs.rglob("*.json"))


@pytest.mark.slow
@pytest.mark.needs("git")
def test_kinds_parts_are_stored_as_one_report_that_names_the_repeated_part(docs):
    pass_parts(repeated=["kind-waits"])
    storing.main()
    merged = json.loads((docs / submitted.FOLDER / "gpustack-delivery-cluster.json").read_text())
    assert merged["run"]["repeated"] == ["kind-waits"]
    assert merged["summary"]["passed"] == len(load().rules)
    assert merged[origin.CHECKSUM] == origin.checksum(merged)
    assert len(submitted.read(docs)) == 4
    assert (docs / "performance.json").read_text() == "figures"


@pytest.mark.slow
@pytest.mark.needs("git")
def test_the_reports_are_stored_without_waiting_for_the_figures(docs, capsys):
    pass_parts(without=["figures"])
    storing.main()
    assert len(submitted.read(docs)) == 4
    assert "performance.json" not in stored_files(docs)
    assert "make gate PARTS='figures'" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.needs("git")
def test_no_report_is_stored_until_all_of_them_have_passed(docs, capsys):
    with pytest.raises(SystemExit, match="nothing was stored"):
        storing.main()
    assert stored_files(docs) == []

    pass_parts(without=["kind-worker"])
    storing.main()
    assert stored_files(docs) == ["performance.json"]
    assert "make gate PARTS='kind-worker'" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.needs("git")
def test_a_released_version_keeps_its_stored_results(docs, monkeypatch):
    pass_parts()
    monkeypatch.setattr(storing, "LATEST_VERSION", origin.SUITE_VERSION)
    storing.main()
    assert stored_files(docs) == []
