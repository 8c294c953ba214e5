"""Chart values: files, `--set` overrides and schema validation."""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import jsonschema
import yaml

from emulator.chart.errors import ChartError
from emulator.chart.functions import Value
from emulator.contracts import Json

# Prefer the faster libyaml loader, because every installation parses the chart.
LOADER = yaml.CSafeLoader if hasattr(yaml, "CSafeLoader") else yaml.SafeLoader


def given(files: Iterable[Path], settings: Iterable[str]) -> Json:
    """Merge YAML files in order, then KEY=VALUE settings; nulls stay, to remove defaults later.

    Args:
        settings: such as `worker.replicas=2`; the value is YAML, so `a.b=[1, 2]` is a list.

    Raises:
        ChartError: which file or setting cannot be read, and why.
    """
    values: Json = {}
    for file in files:
        values = merge_values(values, mapping(file), keep_none=True)
    for text in settings:
        values = merge_values(values, _setting(text), keep_none=True)
    return values


def mapping(path: Path) -> Json:
    """Read a YAML file that holds a map. Raises ChartError."""
    try:
        content = yaml.load(path.read_bytes(), LOADER)  # noqa: S506 - a safe one
    except OSError as error:
        raise ChartError(f"{path} cannot be read: {error.strerror}") from error
    except (ValueError, yaml.YAMLError, RecursionError) as error:
        raise ChartError(f"{path} cannot be read: {error}") from error
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise ChartError(f"{path} must hold a map")
    return content


def merge_values(base: Json, overrides: Mapping[str, Value], *, keep_none: bool = False) -> Json:
    """Deep-merge `overrides` into a copy of `base`; None removes a key unless `keep_none`."""
    result = dict(base)
    for key, value in overrides.items():
        if value is None and not keep_none:
            result.pop(key, None)
        elif isinstance(value, Mapping) and isinstance(result.get(key), dict):
            result[key] = merge_values(result[key], value, keep_none=keep_none)
        else:
            result[key] = value
    return result


def check(chart: Path, values: Mapping[str, Value]) -> None:
    """Validate values against values.schema.json, if there is one. Raises ChartError."""
    path = chart / "values.schema.json"
    if not path.exists():
        return
    schema = json.loads(path.read_text("utf-8"))
    error = jsonschema.exceptions.best_match(jsonschema.Draft7Validator(schema).iter_errors(values))
    if error is not None:
        place = ".".join(map(str, error.absolute_path)) or "the values"
        raise ChartError(f"{place} does not fit {path.name}: {error.message}")


def _setting(text: str) -> Json:
    """Parse KEY=VALUE, where KEY is a dotted path."""
    key, equals, value = text.partition("=")
    words = key.split(".")
    if not equals or not all(words):
        raise ChartError(f"{text!r}: write it as KEY=VALUE, such as worker.replicas=2")
    try:
        content: Any = yaml.safe_load(value) if value else ""
    except ValueError, yaml.YAMLError, RecursionError:
        raise ChartError(f"{text!r}: the value is not valid YAML: quote it") from None
    for word in reversed(words):
        content = {word: content}
    result: Json = content
    return result
