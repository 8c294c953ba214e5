"""Tests of how the benchmark decides its limits, and stores and shows its results."""

import json
import shutil
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from subprocess import CalledProcessError
from unittest.mock import Mock

import pytest

from tests.chart.charts import DEFAULTS
from tests.performance import contenders, fast_hub, xet
from tests.performance.__main__ import FOR_A_RELEASE, MEASUREMENTS
from tests.performance.bench import OURS, Bench, Disturbed
from tests.performance.builds import ROOT, Build
from tests.performance.rows import PREVIOUS, Row
from tests.performance.verdicts import decide, for_a_release
from tools import chart, figures, measure

BENCH = Bench(Path(), rounds=1, scale=1, log=Mock(), host_network=Mock(), build=Build.of(ROOT))
EARLIER = replace(BENCH.build, checkout=Path("earlier"))
ORIGIN = {"version": "1.0.0+gabcdef0", "machine": "a machine"}


def compare(ours: list[float], theirs: list[float], **more: float) -> dict[str, list[float]]:
    """Run a three-round benchmark comparison on fake timings; return the timings that it keeps."""
    sides = {OURS: iter(ours).__next__, "peer": iter(theirs).__next__}
    return replace(BENCH, rounds=3).compare("row", sides, **more)


def beside_a_release(ours: list[float]) -> dict:
    """Return the comparison of these times with a release that always takes 10 s."""
    left = iter(ours)

    def measurement(bench: Bench):
        assert not bench.other_tools
        seconds = 10 if bench.build is EARLIER else next(left)
        return [Row("a download", "s", tracked=True).median_of([seconds])]

    _, found = decide(measurement, BENCH, EARLIER)
    assert found.row.peer == PREVIOUS
    return found.to_wire()


@pytest.mark.parametrize(
    ("ours", "ok"),
    [
        pytest.param([10.2], True, id="an equal build"),
        pytest.param([12.5], True, id="exactly a quarter slower"),
        pytest.param([12.6] * 5, False, id="over a quarter slower in every round"),
        pytest.param([20, 20, 20, 20, 12], True, id="with four disturbed rounds"),
    ],
)
def test_a_time_fails_only_if_every_round_is_over_a_quarter_slower_than_the_release(ours, ok):
    found = beside_a_release(ours)
    assert (found["ok"], found["rounds"]) == (ok, len(ours))


def test_only_counts_and_bytes_keep_their_own_limits_for_a_release():
    def measurement(_: Bench):
        return [
            Row("a fleet", "s", "one node", at_most=1.3, tracked=True).compare([20], [10]),
            Row("its work", "CPU s", "a floor", at_most=1.3).compare([20], [10]),
            Row("hashing", "GiB/s", "hashlib", at_least=0.95).compare([1], [2]),
            Row("sent", "MiB", "the model", at_most=1.05).compare([20], [10]),
            Row("requests", "per file", at_most=1).max_of([2]),
        ]

    rows = decide(for_a_release(measurement), BENCH, EARLIER)
    assert [found.row.name for found in rows if found.missed] == ["sent", "requests"]
    assert [found.row.name for found in rows if found.row.peer == PREVIOUS] == ["a fleet"]


def test_a_row_with_another_baseline_asks_for_only_two_more_rounds():
    row = Row("a download", "s", "one node", at_most=1.3)
    (found,) = decide(lambda _: [row.compare([14], [10])], BENCH, EARLIER)
    assert (found.missed, len(found.our_values)) == (True, 3)


@pytest.mark.parametrize(
    ("unit", "peer"), [("ms", ""), ("CPU s", ""), ("s", "hf_xet 1.8.0"), ("s", "aria2c, sha-256")]
)
def test_a_limit_that_depends_on_the_cpu_cannot_be_defined(unit, peer):
    with pytest.raises(ValueError, match=r"another tool|from the same round"):
        Row("a download", unit, peer, at_most=5)


def test_the_benchmarks_plugin_has_the_charts_default_values():
    assert BENCH.build.streams == DEFAULTS["worker"]["downloadConcurrency"]


@pytest.mark.slow
@pytest.mark.needs("go")
def test_the_fast_hub_gives_hf_xet_the_right_bytes_and_lets_it_take_no_other_route(tmp_path):
    with fast_hub.serve(tmp_path, 2, 11 << 20, {"term-bytes": 300_000}) as source:
        assert xet.download(source, tmp_path / "destination").peak_mib > 0
        wrong = dict.fromkeys(source.files, (11 << 20, "0" * 64))
        with pytest.raises(RuntimeError, match="wrote a wrong"):
            xet.download(replace(source, files=wrong), tmp_path / "destination")
        with pytest.raises(CalledProcessError):
            contenders.snapshot(source, tmp_path / "without-xet", xet=None)


def test_a_round_is_repeated_on_both_sides_if_the_other_tool_was_unusually_slow() -> None:
    assert compare([1, 2, 3, 4, 5], [37, 9, 36, 10, 11]) == {OURS: [4, 2, 5], "peer": [10, 9, 11]}


def test_a_round_in_which_we_were_slow_is_not_repeated() -> None:
    assert compare([8, 40, 8], [9, 10, 17]) == {OURS: [8, 40, 8], "peer": [9, 10, 17]}


def test_a_comparison_fails_if_the_other_tool_stays_far_slower_than_its_links() -> None:
    with pytest.raises(Disturbed, match=r"peer took 36\.0 s where 6\.4 s are possible"):
        compare([8] * 6, [36] * 6, links_seconds=6.4)


@pytest.mark.needs("aria2c")
def test_aria2s_speed_of_hashing_is_measured_with_aria2_itself(tmp_path, monkeypatch) -> None:
    """The measurement makes aria2 verify a file, so a wrong checksum fails it.

    Python's hashing speed is no substitute: aria2 is much slower on a CPU without SHA extensions.
    """
    monkeypatch.setattr(contenders, "_HASHED_BYTES", 1 << 20)
    assert contenders.aria2_hashed_bytes_per_second(tmp_path) > 0

    monkeypatch.setattr(contenders, "_METALINK", contenders._METALINK.replace("{sha256}", "0" * 64))
    with pytest.raises(CalledProcessError):
        contenders.aria2_hashed_bytes_per_second(tmp_path)


def test_every_measurement_has_one_table_and_one_piece() -> None:
    in_pieces = [name for piece in measure.PIECES.values() for name in piece.measurements]
    assert sorted(in_pieces) == sorted(figures.NAMES) == sorted([*MEASUREMENTS, figures.SCALE])
    assert set(FOR_A_RELEASE) <= set(MEASUREMENTS)


def result(row: Row, ours: float, theirs: float) -> dict:
    return {"rows": [row.compare([ours], [theirs]).to_wire()], "notRun": []}


def test_the_results_show_their_commit_a_missed_limit_and_what_was_not_measured() -> None:
    found = result(Row("1 GiB", "s", "a | b", at_most=0.8), 9.1, 10)
    page = figures.all_results({"fleet": ORIGIN | found | {"notRun": ["not installed: s5cmd"]}})
    lines = page.partition("## In fleets\n\n")[2].splitlines()
    assert lines[0] == "Measured with version 1.0.0+gabcdef0 on a machine."
    assert lines[4:7] == [
        "| Nodes that start together (`fleet`) | 1 GiB | 9.10 s "
        r"| a \| b | 10 s | 0.91 | **0.8, missed** | 1 |",
        "",
        "Not measured for `fleet`: not installed: s5cmd.",
    ]


@pytest.fixture
def docs(tmp_path, monkeypatch):
    """Pretend to be root in a clean checkout, and return a copy of its docs/."""
    for file in (figures.STORED, *figures.generated()):
        copy = tmp_path / file.relative_to(figures.DOCS)
        copy.parent.mkdir(exist_ok=True)
        shutil.copy(file, copy)
    monkeypatch.setattr(figures, "DOCS", tmp_path)
    monkeypatch.setattr(figures, "STORED", tmp_path / figures.STORED.name)
    monkeypatch.setattr(measure, "_clean_commit", lambda: "abcdef0")
    monkeypatch.setattr(measure, "build_version", lambda: ORIGIN["version"])
    monkeypatch.setattr(measure, "_machine", lambda: ORIGIN["machine"])
    monkeypatch.setattr(measure.Config, "pid", lambda *_: None)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("shutil.which", lambda name, **_: name)
    monkeypatch.setattr(measure, "_is_large_machine", lambda: True)
    return tmp_path


def stored() -> dict:
    return json.loads(figures.STORED.read_text("utf-8"))


def test_a_piece_replaces_only_its_own_results_and_remakes_the_summary_and_the_chart(
    docs, monkeypatch
):
    new = {case.name: result(Row(case.title, "s", "hf_xet 9"), 7, 12.34) for case in xet.CASES}
    monkeypatch.setattr(measure, "_measure", new.get)
    before = stored()
    assert measure.main(["full-size", "xet"]) == 0
    assert stored() == before | {name: ORIGIN | found for name, found in new.items()}
    summary = (docs / "benchmarks.md").read_text()
    assert "60 GB in 14 shards, scaled | 7 s | hf_xet, unverified | 12.3 s | 1 |" in summary
    assert "not measured" not in summary
    picture = (docs / "pictures/headline.svg").read_text()
    assert "60 GB in 14 shards: gpustack-delivery 7.0 s, hf_xet, unverified 12.3 s" in picture
    assert all(panel.title in picture for panel in chart.PANELS)


@pytest.mark.usefixtures("docs")
def test_a_missed_limit_is_stored_and_a_broken_measurement_is_not_and_both_fail(
    monkeypatch, capsys
):
    missed = result(Row("a head", "s", "a healthy fleet", at_most=1.4), 20, 10)
    monkeypatch.setattr(measure, "_measure", {"uneven": missed}.get)
    before = stored()
    assert measure.main(["fleets"]) == 1
    assert stored() == before | {"uneven": ORIGIN | missed}
    errors = capsys.readouterr().err
    assert "`uneven` missed the limit of: a head" in errors
    assert "`fleet` broke" in errors


@pytest.mark.usefixtures("docs")
def test_nothing_is_stored_if_the_checkout_changes_during_a_measurement(monkeypatch):
    monkeypatch.setattr(measure, "_measure", lambda _: result(Row("a row", "s", "hf_xet"), 1, 2))
    monkeypatch.setattr(measure, "_clean_commit", iter(["abcdef0", ""]).__next__)
    before = stored()
    with pytest.raises(SystemExit, match="has changed"):
        measure.main(["xet"])
    assert stored() == before


@pytest.mark.usefixtures("docs")
def test_a_small_machine_leaves_the_figures_at_full_size_alone(monkeypatch, capsys):
    measured = Mock(return_value=None)
    monkeypatch.setattr(measure, "_measure", measured)
    monkeypatch.setattr(measure, "_cluster", nullcontext)
    monkeypatch.setattr(measure, "_is_large_machine", lambda: False)
    with pytest.raises(SystemExit, match="need 16 cores"):
        measure.main(["full-size"])
    measure.main()
    assert "Left out: the figures at full size" in capsys.readouterr().out
    names = {call.args[0] for call in measured.call_args_list}
    assert names == set(figures.NAMES) - set(figures.TABLES["full size"])


@pytest.fixture
def started(docs, monkeypatch):
    """Return a mock `subprocess.run` that always fails."""
    run = Mock(return_value=Mock(returncode=2, stdout=""))
    monkeypatch.setattr(measure, "subprocess", Mock(run=run))
    return run


def test_missing_programs_are_named_before_anything_is_measured(started, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name, **_: name not in ("minio", "aria2c"))
    with pytest.raises(SystemExit, match=r"install aria2c, minio$"):
        measure.main()
    started.assert_not_called()


def test_a_cluster_that_does_not_start_is_removed_before_anything_is_measured(started):
    with pytest.raises(SystemExit, match="need a real cluster"):
        measure.main()
    assert [call.args[0][-1] for call in started.call_args_list] == ["up", "down"]
