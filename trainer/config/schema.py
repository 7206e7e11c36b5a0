"""Describes the settings, for editors, `everstep config`, the manual and error messages.

All descriptions come from one JSON Schema, which pydantic derives from each setting's bounds,
default and docstring.
"""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import cache, partial
from itertools import groupby
from typing import Any, Final

from everstep.elastic.config.manual import MANUAL
from everstep.trainer.config.from_flags import is_derived
from everstep.trainer.config.run import RunConfig

Schema = Mapping[str, Any]
SEPARATED: Final = 10**15
"""The size from which a setting's limit is printed as a power instead of in digits with commas."""
INDENT: Final = "    "
RECORDED: Final = "Filled in by everstep"
TOPICS: Final = {
    "Nodes, GPUs and spares": ("job", "cluster", "parallel"),
    "The script": ("script",),
    "Snapshots and recovery": ("megatron",),
    "Training": ("model", "data", "train"),
    "Checkpoints": ("checkpoint",),
    "NaNs and loss spikes": ("rerun", "spike"),
    "Failures, hangs and stragglers": ("health",),
    "etcd": ("store",),
    "Notifications": ("notify",),
    "Prometheus": ("metrics",),
    "Kubernetes": ("kubernetes",),
    "Slurm": ("slurm",),
    "Fault injection": ("faults",),
}
"""The headings of the user's settings in `everstep config --all`, each with its sections."""
COMMON: Final = (
    "job",
    "notify.command",
    "cluster.spare_devices",
    "cluster.network",
    "cluster.return_timeout_seconds",
    "parallel.min_replicas",
    "parallel.max_replicas",
    "checkpoint.every_seconds",
    "checkpoint.grace_seconds",
    "megatron.max_snapshot_overhead",
    "megatron.stateless_saves",
    "rerun.on_correct_result",
    "health.bad_nodes_file",
    "metrics.port",
    "slurm.requeue_to_grow",
)
"""The settings that depend on a site or on a team's wishes, so that no default suits everybody."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The documentation of one job file setting: its name, default, allowed values and meaning."""

    name: str
    """The setting's dotted name."""
    default: str
    allowed: str
    meaning: str
    """The setting's docstring, which may have several paragraphs."""
    entries: tuple[Setting, ...] = ()
    """The settings of each entry, if this setting is a list of sections."""


@cache
def _declared() -> dict[str, Any]:
    """Return the JSON Schema of the settings."""
    return RunConfig.model_json_schema()


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema of a job file."""
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **deepcopy(_declared())}


def all_settings() -> Iterator[Setting]:
    """Yield every setting, in the order of declaration."""
    yield from _settings(_declared(), "")


def with_entries() -> Iterator[Setting]:
    """Yield every setting, and those of a list's entries, such as megatron.modules[].name."""
    for setting in all_settings():
        yield from (setting, *setting.entries)


def describe_common(width: int | None) -> str:
    """List the common settings as `describe_all` does, and say how to get the others.

    Without a width, the names of the others follow, so that grep still finds any setting.
    """
    others = {setting.name: setting for setting in with_entries()}
    lines = [line for name in COMMON for line in _lines(others.pop(name), width)]
    lines += ["", f"# `everstep config --all` describes {len(others)} more settings."]
    if width is None:
        sections = groupby(others, key=lambda name: name.partition(".")[0])
        lines += [f"# {' '.join(names)}" for _, names in sections]
    return "\n".join(lines)


def describe_all(width: int | None) -> str:
    """List the settings with default, meaning and bounds, one per line or wrapped to `width`."""
    chosen = [setting for setting in with_entries() if not is_derived(setting.name)]
    parts = {
        topic: [setting for setting in chosen if setting.name.partition(".")[0] in sections]
        for topic, sections in TOPICS.items()
    }
    parts[RECORDED] = [setting for setting in with_entries() if is_derived(setting.name)]
    blocks = (
        "\n".join([f"# {title}", *(line for each in part for line in _lines(each, width))])
        for title, part in parts.items()
    )
    return ("\n\n" if width else "\n").join(blocks)


def _lines(setting: Setting, width: int | None) -> list[str]:
    """Return one setting's lines in a list of settings."""
    head = f"{setting.name}: {setting.default}"
    meaning = " ".join(setting.meaning.split()).replace("docs/", f"{MANUAL}/")
    text = f"{meaning} Allowed: {setting.allowed}."
    if width is None:
        return [f"{head}  {text}"]
    # Flags and the entries of a list must not break at their hyphens.
    wrap = partial(textwrap.wrap, width=width, subsequent_indent=INDENT, break_on_hyphens=False)
    return [*wrap(head), *wrap(text, initial_indent=INDENT)]


def schema_at(place: Sequence[str | int]) -> Schema | None:
    """Return the JSON Schema of the setting at this path of keys, or None if it is unknown."""
    root = _declared()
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
    """Return the JSON types that the setting at this path of keys may have, if it exists."""
    schema = schema_at(place) or {}
    return {choice["type"] for choice in schema.get("anyOf", [schema]) if "type" in choice}


def is_secret(schema: Schema) -> bool:
    """Return whether the value of a setting must not be shown."""
    return any(choice.get("format") == "password" for choice in schema.get("anyOf", [schema]))


def allowed(schema: Schema) -> str:
    """Describe a setting's allowed values, in words that can follow "must be"."""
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
            return f"a section with {', '.join(_resolved(_declared(), schema)['properties'])}"
        case {"type": "array", "items": items}:
            return f"a list in which each entry is {allowed(items)}"
        case {"type": "object"}:
            return "a section with settings"
        case _:
            return "text without control characters"


def number(value: float) -> str:
    """Format a setting's lower or upper bound for people to read."""
    if isinstance(value, float) and (not value.is_integer() or abs(value) >= SEPARATED):
        return f"{value:g}"
    whole = int(value)
    if whole >= SEPARATED and whole & (whole - 1) == 0:
        return f"2^{whole.bit_length() - 1}"
    return f"{whole:,}"


def _range(schema: Schema) -> str:
    """Describe the bounds and the unit of a number. Every number has a lower bound."""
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
    """Return the schema that a JSON Schema property refers to, or else the property itself."""
    if "$ref" not in schema:
        return schema
    section: Schema = root["$defs"][schema["$ref"].rpartition("/")[2]]
    return section


def _settings(section: Schema, prefix: str) -> Iterator[Setting]:
    """Yield the settings of a section and its subsections, with `prefix` before their names."""
    for name, schema in section["properties"].items():
        inner = _resolved(_declared(), schema)
        # A map, such as megatron.why_not, is one setting, which has a default of its own.
        if "properties" in inner and "default" not in schema:
            yield from _settings(inner, f"{prefix}{name}.")
        else:
            yield _setting(section, f"{prefix}{name}", schema)


def _setting(section: Schema, name: str, schema: Schema) -> Setting:
    if name.rpartition(".")[2] in section.get("required", ()):
        default = "required"
    elif "default" not in schema:
        default = "derived"
    else:
        default = _written(schema["default"], schema)
    entry = _resolved(_declared(), schema.get("items", {}))
    entries = tuple(_settings(entry, f"{name}[].")) if "properties" in entry else ()
    meaning = schema["description"]
    return Setting(name, default, allowed(schema), meaning, entries)


def _written(value: object, schema: Schema) -> str:
    """Format a default as in a job file, followed by its unit."""
    if isinstance(value, dict):
        value = {key: inner for key, inner in value.items() if inner is not None}
    text = f"{value:.12g}" if isinstance(value, float) else json.dumps(value).strip('"')
    return (text or '""') + _unit(schema)
