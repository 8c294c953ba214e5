"""The choice of an interpreter by `python -m tests.versions newest`."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from packaging.specifiers import SpecifierSet

from tests import versions


@pytest.fixture(autouse=True)
def _every_program_is_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "_NEWEST_KNOWN", (3, 14))
    monkeypatch.setattr(versions, "sys", Mock(version_info=(3, 11, 7)))
    monkeypatch.setattr(versions, "shutil", Mock())


def test_a_python_on_path_is_no_newer_than_the_newest_known(monkeypatch) -> None:
    monkeypatch.setattr(versions, "_version", lambda name: name.removeprefix("python"))
    assert versions._of_path() == "python3.14"


def test_uv_is_asked_for_a_later_minor_version_up_to_the_newest_known(monkeypatch) -> None:
    monkeypatch.setattr(versions, "_output", lambda *command: command[-1])
    wanted = SpecifierSet(versions._of_uv())
    installed = ["3.11.9", "3.12.0", "3.14.2", "3.15.0"]
    assert list(wanted.filter(installed)) == ["3.12.0", "3.14.2"]
