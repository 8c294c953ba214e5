"""Writes the commit into what is built. All else is in pyproject.toml."""

import os
import runpy
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

PACKAGE = Path("gpustack_delivery")
# This refuses an older Python, which pip does only after it has run this file.
runpy.run_path(str(PACKAGE / "__init__.py"))
VERSION = runpy.run_path(str(PACKAGE / "version.py"))


def stamp(folder: str, release: str) -> None:
    file = Path(folder, PACKAGE, VERSION["STAMP"])
    # An image's build cannot see the repository of a worktree or a submodule, so it is told.
    told = os.environ.get("GPUSTACK_DELIVERY_BUILD", "")
    if told and told.partition("+")[0] != release:
        raise SystemExit(f"GPUSTACK_DELIVERY_BUILD must be {release} or {release}+gCOMMIT: {told}")
    suffix = told[len(release) :] if told else VERSION["commit_suffix"](PACKAGE.resolve(), release)
    file.unlink(missing_ok=True)  # it may be a hard link to the source's
    file.write_text(suffix, "utf-8")


class StampedBuild(build_py):
    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            stamp(self.build_lib, self.distribution.get_version())


class StampedSource(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        stamp(base_dir, self.distribution.get_version())


setup(cmdclass={"build_py": StampedBuild, "sdist": StampedSource})
