"""`python -m conformance.minimal.prove`: check the suite's verdicts on the minimal plugin.

The plugin must meet the levels that it claims, also with all its variants together. Each rule of
promises.toml must pass as is and fail with its promise broken. Each rule of variants.toml must pass
with its variant.
"""

import argparse
import contextlib
import io
import json
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any, Final

import pytest

from spec_tests.report.results import STOPPED
from spec_tests.report.summary import obstacles, unmet

_HERE: Final = Path(__file__).resolve().parent
_ROOT: Final = _HERE.parent.parent


def main() -> int:
    """Check that the suite fails deliberately broken plugins and passes valid variants.

    Returns 1 if a verdict is wrong.
    """
    promises, variants = (
        tomllib.loads((_HERE / f"{name}.toml").read_text("utf-8"))
        for name in ("promises", "variants")
    )
    parser = argparse.ArgumentParser(prog="python -m conformance.minimal.prove")
    parser.add_argument(
        "names", nargs="*", choices=[[], *promises, *variants], help="default: all of them"
    )
    parser.add_argument("--broken-only", action="store_true", help="trust that the rules pass")
    args = parser.parse_args()
    missed = 0
    if not args.names:
        missed += _unmet_levels() + _unmet_levels("all_together")
    for name in args.names or [*promises, *variants]:
        if name in variants:
            rule = run_rule(variants[name], variant=name)
            failed = not rule["verdict"].startswith("passed")
            missed += failed
            why = [test.get("reason") for test in rule["tests"]] if failed else ""
            print(f"{name}: {variants[name]} {rule['verdict']} {why}", flush=True)  # noqa: T201
            continue
        rule = promises[name]
        before = "passed" if args.broken_only else run_rule(rule)["verdict"]
        after = run_rule(rule, broken=name)
        noticed = before.startswith("passed") and after["verdict"] == "failed"
        missed += not noticed
        seen = [test["reason"] for test in after["tests"] if "evidence" in test]
        word = "noticed" if noticed else f"MISSED, {before} without it"
        print(f"{name}: {rule} {after['verdict']}, {word}: {seen[:1]}", flush=True)  # noqa: T201
    return int(missed > 0)


def _unmet_levels(variant: str = "") -> int:
    """Run the whole suite; print and count the claimed levels that are not met."""
    report = _run(["-n2", "--dist=worksteal"], variant=variant)
    open_levels = unmet(report["levels"])
    for line in obstacles(report["rules"], open_levels):
        print(line, flush=True)  # noqa: T201
    subject = f"claimed levels that are not met with {variant or 'no variant'}"
    print(f"{subject}: {open_levels or 'none'}", flush=True)  # noqa: T201
    return len(open_levels)


def run_rule(rule: str, *, broken: str = "", variant: str = "") -> dict[str, Any]:
    """Run one rule's tests and return its entry of report.json."""
    rules: list[dict[str, Any]] = _run(["--rule", rule, "-x"], broken, variant)["rules"]
    return next(each for each in rules if each["id"] == rule)


def _run(selection: list[str], broken: str = "", variant: str = "") -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="promises-") as folder:
        text = (_HERE / "clocked.toml").read_text("utf-8").replace('"../.."', f'"{_ROOT}"')
        text = text.replace('"objects.yaml"', f'"{_HERE}/objects.yaml"')
        if variant:
            text = text.replace('minimal.plugin"', f'minimal.variants", "{variant}"')
        manifest = Path(folder) / "broken.toml"
        manifest.write_text(text.replace('  "--clock"', f'  "--break={broken}",\n  "--clock"'))
        argv = ["--target", "processes", "--manifest", str(manifest), *selection]
        argv += ["--spec-report", folder, "--no-trial", "-p", "no:cacheprovider"]
        with contextlib.redirect_stdout(io.StringIO()) as output:
            if pytest.main([*argv, str(_ROOT / "spec_tests")]) == STOPPED:
                sys.exit(STOPPED)
        report = Path(folder) / "report.json"
        if not report.exists():
            sys.exit(output.getvalue())
        found: dict[str, Any] = json.loads(report.read_text("utf-8"))
    return found


if __name__ == "__main__":
    sys.exit(main())
