"""Loads a `RunConfig` from a job file and from `--set` overrides.

Each problem is reported on one line, with the setting's dotted name, the given value and the
allowed values. For an unknown setting, the line suggests the one that was probably meant.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig
from everstep.elastic.config.limits import (
    MAX_NESTING,
    first_problems,
)
from everstep.elastic.config.yaml_file import (
    YamlRefused,
    YamlTooLarge,
    as_number,
    closest,
    parse_yaml,
    read_yaml,
    shown,
    shown_key,
)
from everstep.elastic.run_files.secret_files import revealed
from everstep.trainer.config.earlier_releases import (
    is_of_frozen_loop,
    needs_migration,
    upgraded,
)
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schema import all_settings, allowed, is_secret, schema_at, types_at

_MORE_THAN_QUOTED = re.compile(r"""\s*("(\\.|[^"\\])*"|'[^']*'(?!'))\s*\S""")


class ConfigError(ValueError):
    """A configuration is invalid. The message has one line per problem."""


def load(
    path: Path, overrides: Sequence[str] = (), allocation: Allocation | None = None
) -> RunConfig:
    """Read a run's configuration from a YAML file.

    If a Slurm or torchrun `allocation` is given, the job is fitted to its nodes. `overrides` have
    the form `section.name=value`, and are applied in order. Their values are read as YAML, except
    for unquoted values of string settings. Raises ConfigError if the file, an override or a setting
    is invalid.
    """
    return load_settings(read_settings(path), str(path), overrides, allocation)


def load_settings(
    settings: dict[str, Any],
    source: str,
    overrides: Sequence[str] = (),
    allocation: Allocation | None = None,
) -> RunConfig:
    """Load a configuration from nested `settings`, as `load` does from a file.

    Error messages name `source` in place of the file.
    """
    with explained(source):
        tree = with_overrides(settings, overrides)
        return RunConfig.model_validate(_fitted(tree, allocation) if allocation else tree)


@contextmanager
def explained(source: str) -> Iterator[None]:
    """Turn pydantic's errors about the settings of `source` into a ConfigError."""
    try:
        yield
    except ValidationError as error:
        problems = (line for detail in error.errors() for line in _explain(detail))
        lines = first_problems(problems)
        # A setting that may be of several types has an error for each of them.
        lines = list(dict.fromkeys([f"{source} cannot be used:", *lines]))
        raise ConfigError("\n".join(lines)) from None


def with_overrides(settings: dict[str, Any], overrides: Sequence[str]) -> dict[str, Any]:
    """Return a copy of `settings` with `overrides`, typed but unvalidated. Raises ConfigError."""
    tree = deepcopy(settings)
    for override in overrides:
        _apply(tree, override)
    return dict(_meant(tree, ()))


def overridden(overrides: Sequence[str]) -> dict[str, Any]:
    """Return the settings that `overrides` give, by section, unvalidated. Raises ConfigError."""
    tree = with_overrides({}, overrides)
    return {name: section for name, section in tree.items() if isinstance(section, dict)}


def name_in(override: str) -> str:
    """Return the name of the setting in a `section.name=value` override."""
    return override.partition("=")[0].strip()


def merged(settings: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Return nested `settings` in which each setting of `changes` is added or replaced."""
    result = settings | changes
    for name, change in changes.items():
        if isinstance(change, dict) and isinstance(settings.get(name), dict):
            result[name] = merged(settings[name], change)
    return result


def _fitted(tree: dict[str, Any], allocation: Allocation) -> dict[str, Any]:
    try:
        cluster = ClusterConfig.model_validate(tree.get("cluster", {}))
        parallel = ParallelConfig.model_validate(tree.get("parallel", {}))
        fitted = allocation.fit(cluster, parallel)
    except ValidationError:
        # Validating the whole configuration reports this error along with all others.
        return tree
    except ValueError as error:
        raise ConfigError(str(error)) from None
    return tree | {name: tree.get(name, {}) | settings for name, settings in fitted.items()}


def read_settings(path: Path) -> dict[str, Any]:
    """Read the settings of a file, unvalidated and with numbers as text. Raises ConfigError."""
    try:
        tree = read_yaml(path, as_typed=True)
    except YamlRefused as error:
        raise ConfigError(str(error)) from None
    if tree is None:
        return {}
    if not isinstance(tree, dict):
        raise ConfigError(
            f"{path} contains {shown(tree)}. Write sections, such as 'script:', at its top level."
        )
    if is_of_frozen_loop(tree):
        raise ConfigError(needs_migration(f"{path} is a job file for the frozen loop"))
    # The file may be a run's config.yaml.
    return revealed(upgraded(tree), path.parent)


def _apply(tree: dict[str, Any], override: str) -> None:
    """Apply one `section.name=value` override to the nested settings, creating missing sections."""
    name, equals, text = override.partition("=")
    keys = name_in(override).split(".")
    if not equals or not all(keys):
        raise ConfigError(f"--set {override}: Write it as section.name=value.")
    if len(keys) > MAX_NESTING:
        raise ConfigError(
            f"--set {shown(name)}: The name has more than the limit of {MAX_NESTING} parts."
        )
    for depth in range(len(keys)):
        _refuse_secret(keys[: depth + 1])
    try:
        # Strings are not parsed as YAML, because a path may contain * [ { # and :.
        is_text = types_at(keys) - {"null"} == {"string"}
        is_plain = is_text and not re.match(r"""\s*(["']|!!|(?i:~|null|none|)\s*$)""", text)
        # A shell takes the quotes off by itself, as in "$HOME/my hook" --loud.
        is_plain |= name == "notify.command" and bool(_MORE_THAN_QUOTED.match(text))
        value = text.strip() if is_plain else parse_yaml(text, as_typed=True)
    except YamlTooLarge as error:
        raise ConfigError(f"--set {name}: {error}") from None
    except YamlRefused as error:
        raise ConfigError(f"--set {override}: The value is not YAML: {error}") from None
    if isinstance(value, dict):
        for key in value:
            _refuse_secret([*keys, str(key)])
    node = tree
    for depth, key in enumerate(keys[:-1], start=1):
        if node.get(key) is None:
            node[key] = {}
        inner = node[key]
        if not isinstance(inner, dict):
            raise ConfigError(
                f"--set {override}: {'.'.join(keys[:depth])} is {shown(inner)}, not a section."
            )
        node = inner
    node[keys[-1]] = value


def _meant(value: Any, place: tuple[str | int, ...]) -> Any:
    """Convert a user's text to the type of the setting at the key path `place`.

    The value of a string setting stays a string.
    """
    types = types_at(place)
    match value:
        case dict() if "object" in types:
            return {key: _meant(inner, (*place, key)) for key, inner in value.items()}
        case list() if "array" in types:
            return [_meant(inner, (*place, 0)) for inner in value]
        case False if "off" in (schema_at(place) or {}).get("enum", ()):
            return "off"
        case "None" if "null" in types:
            return None
        case str() if "integer" in types and re.fullmatch(r"[1-9]\d{,2}\.000", value):
            raise ConfigError(
                f"{'.'.join(map(str, place))}: The value {value} is ambiguous. Write {value[:-4]} "
                f"or {value.replace('.', '')}."
            )
        case str() if types & {"integer", "number"}:
            return as_number(value)
    return value


def _refuse_secret(keys: Sequence[str]) -> None:
    schema = schema_at(keys)
    if schema is not None and is_secret(schema):
        name = ".".join(keys)
        raise ConfigError(
            f"--set {name}: Everyone on this host can read the arguments of a process. Set "
            f"{name}_env to the name of an environment variable that holds the value."
        )


def _explain(detail: ErrorDetails) -> Iterator[str]:
    """Turn one of pydantic's errors into readable lines."""
    place = detail["loc"]
    value = detail["input"]
    if len(place) > 1 and "anyOf" in (schema_at(place[:-1]) or ()):
        place = place[:-1]  # For a union, pydantic appends the type that it tried.
    name = ".".join(shown_key(part) for part in place)
    match detail["type"]:
        case "value_error" if len(place) <= 1:
            # The checks of a section, or of the whole configuration, name the settings themselves.
            yield from str(detail["ctx"]["error"]).splitlines()
        case "value_error":
            yield f"{name}: {detail['ctx']['error']}"
        case "extra_forbidden" | "invalid_key":
            yield f"{name}: There is no such setting. {_instead(place)}"
        case "missing":
            yield (
                f"{name}: This setting is required. Set it in the file, or with --set {name}=VALUE."
            )
        case _:
            schema = schema_at(place)
            assert schema is not None, f"a setting that exists has a schema: {name}"
            given = "" if is_secret(schema) else f", but it is {shown(value)}"
            yield f"{name}: The value must be {allowed(schema)}{given}."


def _instead(place: tuple[str | int, ...]) -> str:
    """Return a sentence that suggests a replacement for an unknown setting."""
    names = [setting.name for setting in all_settings()]
    section = ".".join(map(str, place[:-1]))
    leaf = str(place[-1]).lstrip("-").replace("-", "_")
    if not section.startswith("megatron"):
        # `everstep megatron` writes these, so a user is unlikely to mean them.
        names = [name for name in names if not name.startswith("megatron.load.")]
    if any(isinstance(part, int) for part in place[:-1]):
        # An entry of a list has settings of its own.
        own = list((schema_at(place[:-1]) or {}).get("properties", ()))
        meant = closest(leaf, own)
        return f"Did you mean {meant}?" if meant else f"This entry may have {', '.join(own)}."
    # The right name in the wrong section is the best match, then a similar name in this section.
    for name in names:
        if name.rpartition(".")[2] == leaf:
            return f"Did you mean {name}?"
    siblings = [name for name in names if name.rpartition(".")[0] == section]
    if not section:
        siblings += RunConfig.model_fields
    for choices in (siblings, names) if siblings else ():
        leaves = {name.rpartition(".")[2]: name for name in choices}
        if (meant := closest(leaf, leaves)) is not None:
            return f"Did you mean {leaves[meant]}?"
    return "`everstep config --all` lists the settings. The script's flags define the training."
