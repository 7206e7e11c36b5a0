"""The configuration's settings as data: for editors, for `everstep config`, and for refusals.

All three are made from one JSON Schema, which pydantic derives from the declarations: bounds,
defaults, and the docstring below each setting.
"""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

from everstep.trainer.config.run import RunConfig

Schema = Mapping[str, Any]
SEPARATED: Final = 10**15
"""Bounds below are written with commas, higher ones as powers."""
INDENT: Final = "    "


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting in words: its dotted name, its value if it is left out, and what it may be."""

    name: str
    default: str
    allowed: str
    meaning: str


@cache
def json_schema() -> dict[str, Any]:
    """A JSON Schema of the whole configuration."""
    schema = RunConfig.model_json_schema()
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}


def all_settings() -> Iterator[Setting]:
    """Every setting, in the order of its declaration."""
    yield from _settings(json_schema(), "")


def describe(width: int | None) -> str:
    """All settings with default, meaning and bounds: one line each, or wrapped to `width`."""
    lines: list[str] = []
    for each in all_settings():
        head, body = f"{each.name}: {each.default}", f"{each.meaning} Allowed: {each.allowed}."
        if width is None:
            lines.append(f"{head}  {body}")
        else:
            # Lists may be long, and what they name must not be broken.
            lines += textwrap.wrap(head, width, subsequent_indent=INDENT, break_on_hyphens=False)
            lines += textwrap.wrap(body, width, initial_indent=INDENT, subsequent_indent=INDENT)
    return "\n".join(lines)


def schema_at(place: Sequence[str | int]) -> Schema | None:
    """The schema of the setting at this path of keys; None if there is none."""
    root = json_schema()
    found: Schema = root
    for part in place:
        inner = (
            found.get("items") if isinstance(part, int) else found.get("properties", {}).get(part)
        )
        if inner is None:
            return None
        found = _resolved(root, inner)
    return found


def types_at(place: Sequence[str | int]) -> set[str]:
    """The JSON types that the setting at this path of keys may have; none if there is none."""
    schema = schema_at(place) or {}
    return {each["type"] for each in schema.get("anyOf", [schema]) if "type" in each}


def is_secret(schema: Schema) -> bool:
    """Whether a value of this setting must not be shown."""
    return any(each.get("format") == "password" for each in schema.get("anyOf", [schema]))


def allowed(schema: Schema) -> str:
    """What a value may be, in words that follow "must be"."""
    match schema:
        case {"anyOf": choices}:
            return " or ".join(allowed(choice) for choice in choices)
        case {"const": str(choice)}:
            return choice
        case {"enum": choices}:
            return f"one of {', '.join(choices)}"
        case {"patternErrorMessage": str(words)}:
            return words
        case {"type": "integer" | "number" as kind}:
            return ("a whole number" if kind == "integer" else "a number") + _range(schema)
        case {"type": "boolean"}:
            return "true or false"
        case {"type": "null"}:
            return "null"
        case {"$ref": str()}:
            return f"a section with {' and '.join(_resolved(json_schema(), schema)['properties'])}"
        case {"type": "array", "items": items}:
            return f"a list; each entry {allowed(items)}"
        case {"type": "object"}:
            return "a section with settings"
        case _:
            return "text without control characters"


def number(value: float) -> str:
    """A bound as people write it."""
    if isinstance(value, float) and (not value.is_integer() or abs(value) >= SEPARATED):
        return f"{value:g}"
    whole = int(value)
    if whole >= SEPARATED and whole & (whole - 1) == 0:
        return f"2^{whole.bit_length() - 1}"
    return f"{whole:,}"


def _range(schema: Schema) -> str:
    """The bounds of a number, and its unit; every one has a lower bound."""
    match schema:
        case {"minimum": low, "maximum": high}:
            words = f"from {number(low)} to {number(high)}"
        case {"minimum": low, "exclusiveMaximum": high}:
            words = f"from {number(low)}, below {number(high)}"
        case {"exclusiveMinimum": low, "maximum": high}:
            words = f"above {number(low)}, at most {number(high)}"
        case {"minimum": low}:
            words = f"from {number(low)}"
        case _:
            words = f"above {number(schema['exclusiveMinimum'])}"
    return f" {words}{_unit(schema)}"


def _unit(schema: Schema) -> str:
    return f" {schema['unit']}" if "unit" in schema else ""


def _resolved(root: Schema, schema: Schema) -> Schema:
    """The section that a property refers to, or the property itself."""
    if "$ref" not in schema:
        return schema
    section: Schema = root["$defs"][schema["$ref"].rpartition("/")[2]]
    return section


def _settings(section: Schema, prefix: str) -> Iterator[Setting]:
    """The settings of a section, whose names begin with `prefix`, and of the sections in it."""
    for name, each in section["properties"].items():
        inner = _resolved(json_schema(), each)
        if "properties" in inner:
            yield from _settings(inner, f"{prefix}{name}.")
        else:
            yield _setting(section, f"{prefix}{name}", each)


def _setting(section: Schema, name: str, schema: Schema) -> Setting:
    if name.rpartition(".")[2] in section.get("required", ()):
        default = "required"
    elif "default" not in schema:
        default = "derived"
    else:
        value = schema["default"]
        written = f"{value:.12g}" if isinstance(value, float) else json.dumps(value).strip('"')
        default = (written or '""') + _unit(schema)
    return Setting(name, default, allowed(schema), " ".join(schema["description"].split()))
