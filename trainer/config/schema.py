"""Describes the settings, for editors, `everstep config`, the manual and error messages.

All descriptions come from one JSON Schema, which pydantic derives from each setting's bounds,
default and docstring. `trainer.config.scopes` adds the training loop that it belongs to.
"""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Final

from everstep.trainer.config.aliases import ALIASES
from everstep.trainer.config.frozen_notes import FROZEN, split_note
from everstep.trainer.config.megatron_defaults import CHECKPOINT, HEALTH
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.scopes import SETTABLE, Kind, Scope, scope_of

Schema = Mapping[str, Any]
SEPARATED: Final = 10**15
"""The size from which a setting's limit is printed as a power instead of in digits with commas."""
INDENT: Final = "    "
FOR_USERS: Final = "Settings of a Megatron job"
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
    "Prometheus": ("metrics",),
    "Kubernetes": ("kubernetes",),
    "Slurm": ("slurm",),
    "Fault injection": ("faults",),
}
"""The headings of a Megatron job's settings in `everstep config`, each with its sections."""
_MEGATRON_DEFAULTS: Final[dict[str, object]] = {
    f"{section}.{key}": value
    for section, defaults in (("health", HEALTH), ("checkpoint", CHECKPOINT))
    for key, value in defaults.items()
    if not scope_of(f"{section}.{key}").is_ignored
} | {"checkpoint.every_seconds": None}  # The script's --save-interval takes its place.


@dataclass(frozen=True, slots=True)
class Setting:
    """The documentation of one job file setting: its name, default, allowed values and meaning."""

    name: str
    """The setting's canonical dotted name, not its alias."""
    default: str
    allowed: str
    meaning: str
    """The setting's docstring, which may have several paragraphs."""
    alias: str | None = None
    entries: tuple[Setting, ...] = ()
    """The settings of each entry, if this setting is a list of sections."""
    megatron_default: str | None = None
    """The default on Megatron's loop, if it differs."""

    @property
    def scope(self) -> Scope:
        """The training loops to which the setting applies."""
        return scope_of(self.name)

    @property
    def part(self) -> str:
        """The title under which the setting is listed."""
        if self.scope.kind is Kind.RECORDED:
            return RECORDED
        if self.scope.kind in SETTABLE["megatron"] and split_note(self.meaning).general:
            return FOR_USERS
        return FROZEN

    @property
    def label(self) -> str:
        """The sentences that say how the two loops treat the setting."""
        if self.megatron_default:
            return f"{self.scope.label} With Megatron, the default is {self.megatron_default}."
        return self.scope.label


@cache
def _declared() -> dict[str, Any]:
    """Return the JSON Schema of the settings, without their aliases."""
    return RunConfig.model_json_schema()


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema of a job file, which accepts aliases too."""
    root = deepcopy(_declared())
    for setting in all_settings():
        *sections, key = setting.name.split(".")
        properties = root["properties"]
        for section in sections:
            properties = _resolved(root, properties[section])["properties"]
        properties[key]["description"] += f"\n\n{setting.label}"
        if alias := setting.alias:
            description = f"Alias of {setting.name}. {properties[key]['description']}"
            properties[alias.partition(".")[2]] = properties[key] | {"description": description}
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **root}


def all_settings() -> Iterator[Setting]:
    """Yield every setting, in the order of declaration."""
    yield from _settings(_declared(), "")


def with_entries() -> Iterator[Setting]:
    """Yield every job file setting, including fields of list items such as train.stages[].path."""
    for setting in all_settings():
        yield from (setting, *setting.entries)


def describe(width: int | None, loop: str | None = None) -> str:
    """List the settings with default, meaning and bounds, one per line or wrapped to `width`.

    Given a `loop`, the list has only what a user can set there, with that loop's defaults.
    Otherwise, it begins with the list for Megatron, and all other settings follow.
    """
    settings = list(with_entries())
    if loop == "everstep":
        settable = [each for each in settings if each.scope.kind in SETTABLE[loop]]
        return "\n".join(line for each in settable for line in _lines(each, width, loop))
    blocks: list[list[str]] = []
    for topic, sections in TOPICS.items():
        # Programs may rely on the list for one loop having nothing but settings.
        lines = [f"# {topic}"] if width or not loop else []
        for setting in settings:
            if setting.part == FOR_USERS and setting.name.partition(".")[0] in sections:
                lines += _lines(setting, width, "megatron")
        blocks.append(lines)
    for part in () if loop else (RECORDED, FROZEN):
        lines = [f"# {part}"]
        for setting in settings:
            if setting.part == part:
                lines += _lines(setting, width, None)
        blocks.append(lines)
    if width and not loop:
        # A terminal shows only the end of so long a list.
        hint = "A Megatron job's settings are at the top. `--loop megatron` lists only those."
        blocks.append(textwrap.wrap(hint, width, initial_indent="# ", subsequent_indent="# "))
    return ("\n\n" if width else "\n").join("\n".join(lines) for lines in blocks)


def _lines(setting: Setting, width: int | None, loop: str | None) -> list[str]:
    """Return one setting's lines in the list of `describe`."""
    default = setting.default
    meaning = setting.meaning
    if loop == "megatron":
        default = setting.megatron_default or default
        meaning = split_note(meaning).general
    label = "" if loop else f" {setting.label}"
    alias = f" Alias: {setting.alias}." if setting.alias else ""
    head = f"{setting.name}: {default}"
    meaning = " ".join(meaning.split())
    details = f"{alias} Allowed: {setting.allowed}."
    if width is None:
        return [f"{head}  {meaning}{label}{details}"]
    # Flags and the entries of a list must not break at their hyphens.
    wrap = partial(textwrap.wrap, width=width, subsequent_indent=INDENT, break_on_hyphens=False)
    return [
        *wrap(head),
        *wrap(label.lstrip(), initial_indent=INDENT),
        *wrap(meaning + details, initial_indent=INDENT),
    ]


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
        if "properties" in inner:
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
    on_megatron = _written(_MEGATRON_DEFAULTS[name], schema) if name in _MEGATRON_DEFAULTS else None
    entry = _resolved(_declared(), schema.get("items", {}))
    entries = tuple(_settings(entry, f"{name}[].")) if "properties" in entry else ()
    meaning = schema["description"]
    return Setting(name, default, allowed(schema), meaning, ALIASES.get(name), entries, on_megatron)


def _written(value: object, schema: Schema) -> str:
    """Format a default as in a job file, followed by its unit."""
    text = f"{value:.12g}" if isinstance(value, float) else json.dumps(value).strip('"')
    return (text or '""') + _unit(schema)
