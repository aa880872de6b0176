"""Parts of the pages that are made from the code. In the pages, cog calls these functions:

`scripts/check` says which pages are out of date, `scripts/check --fix` updates them.
"""

import ast
import re
import tempfile
from collections.abc import Iterator
from ipaddress import IPv4Network
from itertools import groupby
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

import tomlkit
from click.testing import CliRunner
from pydantic import BaseModel, TypeAdapter
from pydantic.fields import FieldInfo

from pyiscsi_target.admin.actions.action import fields_of
from pyiscsi_target.admin.actions.all import ACTIONS
from pyiscsi_target.admin.metrics import METRICS
from pyiscsi_target.admin.schema import StatusReport
from pyiscsi_target.cli import main
from pyiscsi_target.config.fields import Effect, Throughput
from pyiscsi_target.config.model import (
    ChapConfig,
    DiskConfig,
    GatewayConfig,
    InitiatorRule,
    ServerConfig,
    TargetConfig,
    TargetLimits,
)
from pyiscsi_target.config.values import Endpoint, Secret, format_size
from pyiscsi_target.validate import CHECKS

ROOT = Path(__file__).parents[1]
RULE = re.compile(r"(RFC 7143|SAM-6|SPC-5) ([\d.]+): (.+)", re.DOTALL)
__all__ = [
    "ChapConfig",
    "DiskConfig",
    "GatewayConfig",
    "InitiatorRule",
    "ServerConfig",
    "TargetConfig",
    "TargetLimits",
    "actions",
    "checks",
    "keys",
    "metrics",
    "rules",
    "show",
    "status",
    "written_by_init",
]
TYPES: dict[Any, str] = {
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    Path: "path",
    Secret: "path",
    Endpoint: "address",
    IPv4Network: "address",
    InitiatorRule: "rule",
    Throughput: "size per second",
}


def keys(section: type[BaseModel]) -> None:
    """The keys of a table of the config file."""
    hints = get_type_hints(section, include_extras=True)
    for name, field in section.model_fields.items():
        kind = _type(hints[name])
        default = "required" if field.is_required() else _default(field.default, kind)
        print(f"- `{field.alias or name}` ({kind}, {default}): {field.description}")


def _type(hint: Any) -> str:
    kind, parts = get_origin(hint), get_args(hint)
    if hint in TYPES:
        return TYPES[hint]
    if kind is Literal:
        return " or ".join(f"`{_toml(value)}`" for value in parts)
    if kind is tuple:
        if parts[0] is ChapConfig:
            return "table or list of tables"
        element = _type(parts[0])
        return f"list of {element}{'es' if element.endswith('s') else 's'}"
    if kind is Annotated:
        has_unit = parts[0] is int and not isinstance(parts[1], Effect)
        return "size" if has_unit else _type(parts[0])
    if parts and kind is not dict:  # ... | None
        return _type(next(part for part in parts if part is not NoneType))
    return "table"


def _default(value: Any, kind: str) -> str:
    if value in (None, ()) or isinstance(value, BaseModel):
        return "optional"
    if kind == "size":
        value = format_size(value)
    return f"default `{_toml(value)}`"


def _toml(value: Any) -> str:
    if value == {}:
        return "{}"
    if isinstance(value, tuple):
        value = [str(part) for part in value]
    if isinstance(value, Endpoint):
        value = str(value)
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return str(tomlkit.item(value).as_string())


def checks() -> None:
    """What `validate` checks."""
    for area, found in groupby(CHECKS, lambda check: check.area):
        print(f"\n### {area}\n")
        for check in found:
            windows = f"Windows: {check.windows}" if check.windows else ""
            facts = filter(None, (check.importance.value, check.clause, windows))
            print(f"- `{check.id}`: **{check.title}.** {check.proves} ({'; '.join(facts)})")


def rules() -> None:
    """The rules in the docstrings of tests, by standard and section."""
    found = sorted(_rules(), key=lambda rule: (rule[0], [int(part) for part in rule[1].split(".")]))
    for standard, group in groupby(found, lambda rule: rule[0]):
        print(f"\n## {standard}\n")
        for _, section, text, test in group:
            print(f"- **{section}** {text} `{test}`")


def _rules() -> Iterator[tuple[str, str, str, str]]:
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                for paragraph in (ast.get_docstring(node) or "").split("\n\n"):
                    if match := RULE.fullmatch(paragraph):
                        standard, section, text = match.groups()
                        yield standard, section, " ".join(text.split()), node.name


def status() -> None:
    """What `status --json` prints."""
    schema = TypeAdapter(StatusReport).json_schema()
    _describe(schema, schema["$defs"], "", {})


def _describe(table: Any, tables: Any, place: str, described: dict[str, str]) -> None:
    """The values of a table, and then the tables in it. `described`: values that need no more."""
    print(f"\n{f'`{place}`: ' if place else ''}{table['description']}\n")
    plain, inner = [], {}
    for name, value in table["properties"].items():
        reference = value.get("items", value).get("$ref")
        if reference is not None:
            inner[f"{place}.{name}".lstrip(".")] = tables[reference.rpartition("/")[2]]
        if "description" not in value or described.get(name) == value["description"]:
            plain.append(f"`{name}`")
    if plain:
        print(f"- {', '.join(plain)}")
    for name, value in table["properties"].items():
        if f"`{name}`" not in plain:
            described[name] = value["description"]
            print(f"- `{name}`: {' '.join(value['description'].split())}")
    for name, found in inner.items():
        _describe(found, tables, name, described)


def metrics() -> None:
    """The metrics for Prometheus."""
    print("\n| metric | labels | |\n| --- | --- | --- |")
    for row in METRICS:
        ending = "_total" if row.kind == "counter" else ""
        labels = ", ".join(f"`{label}`" for label in row.labels)
        print(f"| `{row.name}{ending}` | {labels} | {row.help} |")


def actions() -> None:
    """What an administrator can do with the API. Optional arguments are in brackets."""
    print("\n| action | arguments | command | |\n| --- | --- | --- | --- |")
    for action in ACTIONS:
        arguments = ", ".join(_argument(name, field) for name, field in fields_of(action))
        name = action.model_fields["action"].default
        print(f"| `{name}` | {arguments} | `{action.command}` | {action.summary} |")


def _argument(name: str, field: FieldInfo) -> str:
    values = get_args(field.annotation) if get_origin(field.annotation) is Literal else ()
    text = f"`{field.alias or name}`{': ' if values else ''}{', '.join(values)}"
    return text if field.is_required() else f"[{text}]"


def written_by_init() -> None:
    """The config that `init` writes by default."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "cluster.toml")
        CliRunner().invoke(main, ["init", str(path)], catch_exceptions=False)
        print(f"```toml\n{path.read_text(encoding='utf-8')}```")


def show(path: str) -> None:
    """A file of the repository as a code block."""
    text = (ROOT / path).read_text(encoding="utf-8")
    print(f"```{Path(path).suffix[1:].replace('py', 'python')}\n{text}```")
