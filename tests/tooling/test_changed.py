"""`make changed` chooses the tests of the changed folders and of the rules that they cite."""

import shlex
from pathlib import Path

import pytest

from tests.gate import changed

_FILES = {
    "gpustack_delivery/store/trees.py": 'def publish():\n    """Rules: NS-DL-01."""',
    "gpustack_delivery/store/ledger/uses.py": 'def use():\n    """Rules: NS-REF-02."""',
    "chart/templates/driver.yaml": "# Rules: NS-MNT-03.",
    "spec_tests/test_trees.py": (
        '@pytest.mark.rule("NS-DL-01")\ndef test_publication(): ...\n'
        '@pytest.mark.rule("NS-REF-02")\ndef test_use(): ...\n'
    ),
    "spec_tests/test_driver.py": '@pytest.mark.rule("NS-MNT-03")\ndef test_driver(): ...\n',
    "tests/unit/store/test_trees.py": "",
    "tests/chart/test_chart.py": "",
    "tests/emulator/test_clock.py": "",
    "tests/cluster/test_delivery.py": "",
    "tests/suite/test_verdicts.py": "",
    "tests/tooling/test_changed.py": "",
}
_PUBLICATION = "spec_tests/test_trees.py::test_publication"
_USE = "spec_tests/test_trees.py::test_use"


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ("README.md tests/cluster/test_delivery.py", {}),
        (
            "gpustack_delivery/store/trees.py",
            {
                "quick": "tests/repository tests/unit/store",
                "unit": "tests/unit/store/test_trees.py",
                "spec": _PUBLICATION,
            },
        ),
        (
            "gpustack_delivery/store/ledger/deleted.py",
            {"quick": "tests/repository tests/unit/store", "spec": _USE},
        ),
        (
            "gpustack_delivery/errors.py tests/unit/store/test_deleted.py",
            {"quick": "tests/repository tests/unit"},
        ),
        (
            "emulator/clock.py",
            {"quick": "tests/emulator tests/repository", "unit": "tests/emulator/test_clock.py"},
        ),
        (
            "chart/templates/other.yaml",
            {
                "quick": "tests/chart tests/repository",
                "spec": "spec_tests/test_driver.py::test_driver",
            },
        ),
        (
            "spec_tests/test_trees.py",
            {"quick": "tests/repository tests/suite", "spec": f"{_PUBLICATION} {_USE}"},
        ),
        (
            "tests/gate/changed.py",
            {"quick": "tests/repository tests/tooling", "unit": "tests/tooling/test_changed.py"},
        ),
    ],
)
def test_a_change_chooses_its_tests(tmp_path: Path, files: str, expected: dict[str, str]) -> None:
    for name, text in _FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    check, *others = changed.parts(tmp_path, files.split())
    chosen = {part.name: shlex.split(part.make)[-1].partition("=")[2] for part in others}
    assert check.name == "check"
    assert chosen == {"quick": "tests/repository", **expected}
