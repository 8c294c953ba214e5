"""Tests of which benchmark runs and rounds are published, and of how the manual shows them."""

from __future__ import annotations

import json
from pathlib import Path
from subprocess import CalledProcessError
from unittest.mock import Mock

import pytest

from tests.performance import contenders
from tests.performance.__main__ import MEASUREMENTS
from tests.performance.bench import OURS, Bench, Disturbed
from tests.performance.rows import Row
from tools import chart, figures, measure

pytestmark = pytest.mark.manual


def publishable_run():
    """Return the stored benchmark results, with three rounds and a met limit in every row."""
    run = json.loads(figures.STORED.read_text("utf-8"))
    for measurement in run["measurements"].values():
        for row in measurement["rows"]:
            row.update(rounds=3, ok=True)
    return run


def compare(ours: list[float], theirs: list[float], **more: float) -> dict[str, list[float]]:
    """Run a three-round benchmark comparison on fake timings; return the timings that it keeps."""
    bench = Bench(Path(), rounds=3, scale=1, log=Mock(), host_network=Mock())
    return bench.compare("row", {OURS: iter(ours).__next__, "peer": iter(theirs).__next__}, **more)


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


def test_every_measurement_has_one_table() -> None:
    assert sorted(name for names in figures.TABLES.values() for name in names) == sorted(
        MEASUREMENTS
    )


def test_the_results_show_a_missed_limit_and_a_tool_that_was_not_installed() -> None:
    row = Row("1 GiB", "s", "curl | tee", at_most=0.8).compare([9.0, 9.2], [10.0, 10.0])
    measurements = {"fleet": {"rows": [row.to_wire()], "notRun": ["not installed: s5cmd"]}}
    measurements |= {name: {"rows": [], "notRun": []} for name in figures.TABLES["fleets"][1:]}
    stored = {"version": "1", "machine": "m", "measurements": measurements, "scale": None}
    page = figures.all_results(stored)
    assert "The run missed 1 of its limits" in page
    section = page.partition("## In fleets\n\n")[2].partition("\n## ")[0]
    assert section.splitlines()[2:] == [
        r"| `fleet` | 1 GiB / curl \| tee | 9.10 s | 10 s | 0.91 | **0.8, missed** | 2 |",
        "",
        "Not measured for `fleet`: not installed: s5cmd.",
    ]


def test_the_summary_takes_every_row_from_the_stored_run():
    run = publishable_run()
    run["measurements"]["far shards"]["rows"][0].update(ours=7.0, theirs=12.34)
    page = figures.fill("<!-- figures: summary -->\nan edit\n<!-- end -->", run)
    assert "100 ms away | 7 s | aria2c with checksums | 12.3 s | 3 |" in page
    assert "not measured" not in page
    assert "an edit" not in page


@pytest.mark.parametrize("name", chart.PANELS)
def test_a_readme_figure_with_two_rounds_is_not_published(tmp_path, monkeypatch, capsys, name):
    run = publishable_run()
    chart.drawn_rows(run, name)[-1]["rounds"] = 2
    monkeypatch.setattr(measure, "_UNPUBLISHED", tmp_path / "kept")
    assert measure.publish(run, changed=False, file=tmp_path / "run.json") == 1
    assert f"`{name}` has 2 of 3 rounds" in capsys.readouterr().err
    assert [file.name for file in tmp_path.iterdir()] == ["kept"]


def test_the_chart_leaves_out_a_stored_figure_with_two_rounds():
    run = publishable_run()
    assert "Eight nodes" in chart.draw(run)
    chart.drawn_rows(run, "fleet")[-1]["rounds"] = 2
    assert "Eight nodes" not in chart.draw(run)


def test_one_round_is_enough_for_a_figure_outside_the_readme(tmp_path):
    run = publishable_run()
    run["measurements"]["fleet"]["rows"][-1]["rounds"] = 1
    assert measure.publish(run, changed=False, file=tmp_path / "run.json") == 0


@pytest.mark.parametrize("changed", [True, False])
def test_a_run_of_changing_files_or_without_the_charts_rows_is_not_published(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, changed: bool
) -> None:
    run = publishable_run()
    if not changed:
        run["measurements"]["fleet"]["rows"] = []
    monkeypatch.setattr(figures, "STORED", tmp_path / "stored")
    monkeypatch.setattr(measure, "_UNPUBLISHED", tmp_path / "kept")
    assert measure.publish(run, changed=changed) == 1
    assert [file.name for file in tmp_path.iterdir()] == ["kept"]


def test_a_run_in_which_a_measurement_broke_is_not_published(tmp_path, monkeypatch, capsys):
    run = publishable_run()
    run["measurements"]["far file"] = {"rows": [], "notRun": ["the benchmark failed"]}
    run["scale"] = None
    monkeypatch.setattr(figures, "STORED", tmp_path / "stored")
    monkeypatch.setattr(figures, "generated", dict)
    monkeypatch.setattr(measure, "_UNPUBLISHED", tmp_path / "kept")
    assert measure.publish(run, changed=False) == 1
    assert "far file, scale" in capsys.readouterr().err
    assert [file.name for file in tmp_path.iterdir()] == ["kept"]


@pytest.mark.parametrize(("name", "status"), [("far file", 1), ("network faults", 1), ("hash", 0)])
def test_a_missed_limit_fails_the_command_only_if_a_release_requires_it(tmp_path, name, status):
    run = publishable_run()
    run["measurements"][name]["rows"][0]["ok"] = False
    assert measure.publish(run, changed=False, file=tmp_path / "run.json") == status
    assert json.loads((tmp_path / "run.json").read_text()) == run


@pytest.fixture
def started(tmp_path, monkeypatch):
    """Pretend to be root in a clean checkout; return a mock `subprocess.run` that always fails."""
    run = Mock(return_value=Mock(returncode=2, stdout=""))
    monkeypatch.setattr(measure, "subprocess", Mock(run=run))
    monkeypatch.setattr(measure, "clean_commit", lambda: "abc")
    monkeypatch.setattr(measure, "_machine", lambda: "a machine")
    monkeypatch.setattr(measure, "_UNPUBLISHED", tmp_path / "kept")
    monkeypatch.setattr(measure.Config, "pid", lambda *_: None)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    return run


def test_missing_programs_are_named_before_anything_is_measured(started, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name, **_: name not in ("minio", "aria2c"))
    with pytest.raises(SystemExit, match=r"install aria2c, minio$"):
        measure.main()
    started.assert_not_called()


def test_a_cluster_that_does_not_start_is_removed_before_anything_is_measured(started, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name, **_: name)
    with pytest.raises(SystemExit, match="need a real cluster"):
        measure.main()
    assert [call.args[0][-1] for call in started.call_args_list] == ["up", "down"]
