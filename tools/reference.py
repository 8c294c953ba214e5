"""Generates docs/reference and the measured figures, and copies the version of pyproject.toml.

    python -m tools.reference

Each page is made from what the product itself shows, so an explanation is edited there.
"""

import argparse
import json
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from emulator.chart import render
from gpustack_delivery.cli.commands import COMMANDS, load
from gpustack_delivery.decisions.artifacts.progress import KIND as PROGRESS_KIND
from gpustack_delivery.decisions.settings import SETTINGS
from gpustack_delivery.node.metrics import Metrics
from gpustack_delivery.worker.metrics import WorkerMetrics
from gpustack_delivery.worker.public_api.documents import own_schemas
from tools import figures

ROOT: Final = Path(__file__).resolve().parents[1]
_CHART: Final = ROOT / "chart"
_NUMBER: Final = r"\d+\.\d+\.\d+"
_IN_A_NAME: Final = rf"(gpustack-delivery[:-]){_NUMBER}"
_VERSION_COPIES: Final = {
    "chart/Chart.yaml": rf"(?m)^((?:version|appVersion): ){_NUMBER}",
    "conformance/gpustack-delivery.toml": rf'(?m)^(version = "){_NUMBER}',
    "Dockerfile": rf"(image\.version=){_NUMBER}",
    "README.md": _IN_A_NAME,
    "docs/installing.md": _IN_A_NAME,
    "docs/air-gap.md": _IN_A_NAME,
}
_SCOPES: Final = {"Namespaced": "namespaced", "Cluster": "cluster-scoped"}
_LIMITS: Final = {
    "minimum": "at least {}",
    "maximum": "at most {}",
    "maxLength": "at most {} characters",
    "maxItems": "at most {} items",
    "pattern": "matches `{}`",
}
# Words of a help text that Markdown would take for markup, or that are typed as they stand.
_LITERAL: Final = re.compile(
    r"`[^`]+`|(?<!\w)'\w+=[^']+'|[^\s`(]*<[^<>`]* [^<>`]*>|https?://[^\s,;]*[^\s,;.]"
    r"|(?<![\w-])--\w[\w-]*(?:=\w+)?|[^\s`(]*[<*_{\[][^\s`]*(?<![.,;:)])"
)


def generated() -> dict[Path, str]:
    """Return what each generated file should hold."""
    pages = {
        **dict(_objects()),
        "progress": _progress(),
        "settings": _settings(),
        "chart-values": _values(),
        "commands": _commands(),
        "metrics": _metrics(),
        "alerts": _alerts(),
    }
    files = {ROOT / f"docs/reference/{name}.md": text for name, text in pages.items()}
    files |= figures.generated()
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    for name, pattern in _VERSION_COPIES.items():
        files[ROOT / name] = re.sub(pattern, rf"\g<1>{version}", (ROOT / name).read_text("utf-8"))
    return files


def _page(title: str, source: str, *parts: str) -> str:
    note = f"<!-- Made by `make docs` from {source}; an edit here is lost. -->"
    return "\n\n".join((f"# {title}", note, *parts)) + "\n"


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = (columns, ["---"] * len(columns), *rows)
    escaped = ((cell.replace("|", r"\|") for cell in line) for line in lines)
    return "\n".join(f"| {' | '.join(line)} |" for line in escaped)


def _prose(text: str) -> str:
    """Convert a help text to Markdown, with literal words as code and manual pages as links."""
    marked = _LITERAL.sub(lambda found: f"`{found[0].strip('`')}`", " ".join(text.split()))
    return re.sub(r"\bdocs/([\w-]+\.md(#[\w-]+)?)", r"[\g<0>](../\1)", marked)


def _objects() -> Iterator[tuple[str, str]]:
    values = {"image": {"repository": "registry.example/gpustack-delivery"}}
    for made in render(_CHART, release="delivery", namespace="gpustack-system", values=values):
        if made["kind"] != "CustomResourceDefinition":
            continue
        spec = made["spec"]
        yield spec["names"]["singular"], _crd_page(spec)


def _crd_page(spec: Mapping[str, Any]) -> str:
    names = spec["names"]
    (version,) = spec["versions"]
    schema = version["schema"]["openAPIV3Schema"]
    short = "".join(f", short name `{name}`" for name in names.get("shortNames", ()))
    parts = [
        _prose(schema["description"]),
        f"`{spec['group']}/{version['name']}`, {_SCOPES[spec['scope']]}{short}. "
        f"`kubectl explain {names['singular']}.spec` gives the same text.",
    ]
    for name, below in schema["properties"].items():
        if "properties" in below:
            parts += _fields(name, below)
    return _page(names["kind"], "the chart's CRDs", *parts)


def _fields(path: str, schema: Mapping[str, Any]) -> Iterator[str]:
    """Yield a Markdown heading and a table of fields for a schema, and for each nested object."""
    element = schema.get("items", schema)
    rows = []
    nested = {}
    for name, field in element["properties"].items():
        shown = f"`{name}`"
        if "properties" in field.get("items", field):
            nested[f"{path}.{name}"] = field
            shown = f"[{shown}](#{path.replace('.', '').lower()}{name.lower()})"
        kind = _type(field)
        if name in element.get("required", ()):
            kind += ", required"
        rows.append((shown, kind, _explanation(field)))
    yield f"## {path}"
    if "." not in path:  # the others are explained in their row
        yield _prose(schema["description"])
    yield _table(("field", "type", "description"), rows)
    for below, field in nested.items():
        yield from _fields(below, field)


def _type(field: Mapping[str, Any]) -> str:
    if "items" in field:
        return f"list of {_type(field['items'])}"
    if isinstance(field.get("additionalProperties"), dict):
        return f"map of {_type(field['additionalProperties'])}"
    if field.get("format") == "date-time":
        return "time"
    return str(field.get("type", "integer or string"))


def _explanation(field: Mapping[str, Any]) -> str:
    limits = []
    if "default" in field:
        limits.append(f"default `{json.dumps(field['default'])}`")
    limits += [text.format(field[key]) for key, text in _LIMITS.items() if key in field]
    if "enum" in field:
        limits.append("one of " + ", ".join(f"`{value}`" for value in field["enum"]))
    explanation = _prose(field["description"])
    if limits:
        explanation += f" *({'; '.join(limits)})*"
    return explanation


def _settings() -> str:
    rows = []
    for setting in SETTINGS:
        default = f"`{setting.default}`" if setting.default else "blank"
        rows.append((f"`{setting.name}`", default, _prose(setting.description)))
    fields = _without_crd("Setting")["properties"]
    return _page(
        "Settings",
        "gpustack_delivery/decisions/settings.py",
        "Settings [change at run time](../configuration.md#changing-a-setting). "
        "`kubectl get settings -n gpustack-system` shows the values in force.",
        _table(("Setting", "default", "description"), rows),
        "The [public API](../public-api.md) serves each as an object of `gpustack.ai/v1` in the "
        "release's namespace, with the fields below.",
        *_fields("spec", fields["spec"]),
        *_fields("status", fields["status"]),
    )


def _without_crd(kind: str) -> Any:
    """Return the schema of a kind that only the public API has."""
    (schema,) = (one for name, one in own_schemas().items() if name.endswith(f".{kind}"))
    return schema


def _progress() -> str:
    schema = _without_crd(PROGRESS_KIND)
    own = schema["properties"].keys() - {"apiVersion", "kind", "metadata"}
    fields = {name: field for name, field in schema["properties"].items() if name in own}
    return _page(
        PROGRESS_KIND,
        "the public API's schemas",
        "The subresource `modelartifacts/progress` of the [public API](../public-api.md).",
        *_fields("progress", schema | {"properties": fields}),
    )


def chart_values() -> Iterator[tuple[str, Any, str]]:
    """Yield the path, the default and the comment above each key of values.yaml.

    A mapping whose keys the schema names has the default `...`, and its keys follow.
    """
    text = (_CHART / "values.yaml").read_text("utf-8")
    lines = text.splitlines()

    def walk(node: Any, values: Any, schema: Any, path: str) -> Iterator[tuple[str, Any, str]]:
        for key, below in node.value:
            first = last = key.start_mark.line
            while first and lines[first - 1].lstrip().startswith("#"):
                first -= 1
            comment = " ".join(line.strip(" #") for line in lines[first:last])
            value = values[key.value]
            known = schema["properties"][key.value]
            if value and "properties" in known:
                yield path + key.value, ..., comment
                yield from walk(below, value, known, f"{path}{key.value}.")
            else:
                yield path + key.value, value, comment

    schema = json.loads((_CHART / "values.schema.json").read_text("utf-8"))
    return walk(yaml.compose(text), yaml.safe_load(text), schema, "")


def _values() -> str:
    sections: dict[str, list[tuple[str, str, str]]] = {"": []}
    headings = {"": "## General"}
    for path, default, comment in chart_values():
        if default is ... and "." not in path:
            sections[path] = []
            headings[path] = f"## {path}\n\n{_prose(comment)}"
        elif default is not ...:
            row = (f"`{path}`", f"`{json.dumps(default)}`", _prose(comment))
            section = path.partition(".")[0] if "." in path else ""
            sections[section].append(row)
    return _page(
        "Chart values",
        "chart/values.yaml",
        "Helm rejects unknown keys, except under `global`, and its notes name values that have no "
        "effect. Use `--set-string` for strings that look like numbers or booleans.",
        *(
            f"{headings[name]}\n\n{_table(('value', 'default', 'description'), rows)}"
            for name, rows in sections.items()
        ),
    )


def _commands() -> str:
    parts = [
        "The text of `gpustack-delivery COMMAND --help`. The exit status is 0 on success, 1 if the "
        "command failed or found a problem, and 2 for invalid input. `gpustack-delivery --version` "
        "names the build.",
        _table(
            ("command", "purpose"),
            ((f"[`{name}`](#{name})", summary) for name, (_, summary) in COMMANDS.items()),
        ),
    ]
    for name in COMMANDS:
        parser = load(name)[1]
        rows = [
            _argument(action)
            for action in parser._actions
            if action.dest != "help" and action.help != argparse.SUPPRESS
        ]
        parts += [f"## {name}", _prose(parser.description or "")]
        if parser.usage:
            forms = parser.usage % {"prog": f"gpustack-delivery {name}"}
            parts.append("\n".join(("```", *map(str.strip, forms.splitlines()), "```")))
        if rows:
            parts.append(_table(("argument", "description"), rows))
        if parser.epilog:
            examples = re.sub(r"(?m)^  ", "", parser.epilog.removeprefix("examples:\n"))
            parts.append(f"```sh\n{examples.rstrip()}\n```")
    return _page("Commands", "the commands' argument parsers", *parts)


def _value_name(action: argparse.Action) -> str:
    """Return the placeholder for an argument's value, or "" for a flag that takes none."""
    if action.nargs == 0:
        return ""
    if action.metavar:
        return str(action.metavar)
    if action.choices:
        return "{" + ",".join(map(str, action.choices)) + "}"
    return action.dest.upper()


def _argument(action: argparse.Action) -> tuple[str, str]:
    shown = f"{', '.join(action.option_strings)} {_value_name(action)}".strip()
    return f"`{shown}`", _prose((action.help or "") % vars(action))


def _metrics() -> str:
    parts = ["[Monitoring](../monitoring.md) says how to scrape them."]
    for title, metrics in (("Plugin", Metrics()), ("Worker", WorkerMetrics())):
        rows = []
        # A scrape omits the labels of a metric that has no series yet.
        for collector in metrics._registry._collector_to_names:
            (family,) = collector.describe()
            name = family.name
            if family.type == "counter":
                name += "_total"
            labels = ", ".join(f"`{label}`" for label in collector._labelnames)
            kind = family.type
            if labels:
                kind += f" by {labels}"
            rows.append((f"`{name}`", kind, _prose(family.documentation)))
        parts += [f"## {title}", _table(("metric", "type", "description"), rows)]
    return _page("Metrics", "the metrics' help texts", *parts)


def _alerts() -> str:
    groups = yaml.safe_load((_CHART / "monitoring/alerts.yaml").read_text("utf-8"))["groups"]
    parts = ["[Monitoring](../monitoring.md) says how to install them."]
    for rule in (rule for group in groups for rule in group["rules"]):
        notes = rule["annotations"]
        summary = re.sub(r"\{\{ *\$(?:labels\.)?(\w+).*?\}\}", _placeholder, notes["summary"])
        when = f"after {rule['for']}" if "for" in rule else "at once"
        parts += [
            f"## {rule['alert']}",
            f"{_prose(summary)}. Severity {rule['labels']['severity']}, {when}. "
            f"[What to do](../{notes['runbook_url'].removeprefix('docs/')}).",
            f"```promql\n{rule['expr'].strip()}\n```",
        ]
    return _page("Alerts", "chart/monitoring/alerts.yaml", *parts)


def _placeholder(found: re.Match[str]) -> str:
    if found[1] == "value":
        return "N"
    return found[1].upper()


if __name__ == "__main__":
    for file, content in generated().items():
        file.parent.mkdir(exist_ok=True)
        if not file.exists() or file.read_text("utf-8") != content:
            file.write_text(content, "utf-8")
