"""A run's YAML file, and settings given on the command line -> a RunConfig.

Each problem is reported as one line: the dotted name of the setting, what was given, and what may
be. For a setting that does not exist the line names the one that was probably meant, if any.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig
from everstep.elastic.config.limits import (
    MOST_HF_CONFIG_BYTES,
    MOST_NESTING,
    LimitExceeded,
    first_problems,
    parse_json,
    read_json,
)
from everstep.elastic.config.yaml_file import (
    YamlRefused,
    YamlTooLarge,
    as_number,
    closest,
    parse_yaml,
    read_yaml,
    shown,
)
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.bridged import BRIDGE_MODEL, bridged_settings
from everstep.trainer.config.checks import beyond_limits
from everstep.trainer.config.hf import settings_of
from everstep.trainer.config.hub import main_file
from everstep.trainer.config.model import ModelConfig
from everstep.trainer.config.other_names import OTHER_NAMES
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schema import all_settings, allowed, is_secret, schema_at, types_at
from everstep.trainer.config.script import ScriptConfig

_OURS = {other: ours for ours, others in OTHER_NAMES.items() for other in others}
_OTHER_SECTIONS = {other.rpartition(".")[0] for other in _OURS}


class ConfigError(ValueError):
    """A configuration cannot be used; the message has one line per problem."""


def load(
    path: Path, overrides: Sequence[str] = (), allocation: Allocation | None = None
) -> RunConfig:
    """Read a run's configuration from a YAML file.

    `overrides` are settings as `section.name=value`, applied in order; values are read as YAML,
    but for text without quotes. The job is fitted into an `allocation`.
    Raises ConfigError if the file, an override or a setting cannot be used.
    """
    return load_settings(read_settings(path), str(path), overrides, allocation)


def load_settings(
    settings: dict[str, Any],
    source: str,
    overrides: Sequence[str] = (),
    allocation: Allocation | None = None,
) -> RunConfig:
    """`load` for settings by section, which messages call `source`."""
    tree = deepcopy(settings)
    for override in overrides:
        _apply(tree, override)
    try:
        tree = _with_hf(_meant(tree, ()))
        config = RunConfig.model_validate(_fitted(tree, allocation) if allocation else tree)
    except ValidationError as error:
        lines = first_problems(line for detail in error.errors() for line in _explain(detail))
        # A setting that may be of several types has an error for each of them.
        lines = list(dict.fromkeys([f"{source} cannot be used:", *lines]))
        raise ConfigError("\n".join(lines)) from None
    if problem := next(beyond_limits(config.model), None):
        raise ConfigError(problem)
    return config


def overridden(overrides: Sequence[str]) -> dict[str, Any]:
    """The settings that `overrides` give, by section, not yet checked. Raises ConfigError."""
    tree: dict[str, Any] = {}
    for override in overrides:
        _apply(tree, override)
    return {name: each for name, each in _meant(tree, ()).items() if isinstance(each, dict)}


def _fitted(tree: dict[str, Any], allocation: Allocation) -> dict[str, Any]:
    try:
        cluster = ClusterConfig.model_validate(tree.get("cluster", {}))
        parallel = ParallelConfig.model_validate(tree.get("parallel", {}))
        is_megatron = ScriptConfig.model_validate(tree.get("script", {})).loop == "megatron"
        fitted = allocation.fit(cluster, parallel, keeps_replicas=is_megatron)
    except ValidationError:
        # That is refused with all other settings.
        return tree
    except ValueError as error:
        raise ConfigError(str(error)) from None
    return tree | {name: tree.get(name, {}) | settings for name, settings in fitted.items()}


def _with_hf(tree: dict[str, Any]) -> dict[str, Any]:
    """The tree with the settings that model.hf gives, where it has none of its own."""
    own, train = tree.get("model"), tree.get("train")
    if not isinstance(own, dict) or not isinstance(name := own.get("hf"), str):
        return tree
    if own.get("provider") not in (None, BRIDGE_MODEL):
        raise ConfigError("model.hf and model.provider both name a model; leave one of them out")
    length = train.get("seq_length") if isinstance(train, dict) else None
    # What is no number is refused with all other settings.
    layers, length = (n if isinstance(n, int) else 0 for n in (own.get("num_layers"), length))
    try:
        if not (text := own.get("hf_config")):
            if (file := main_file(name, "config.json")) is None:
                raise ModelRefused("it has no config.json; give that file, or its folder")
            text = json.dumps(read_json(file, MOST_HF_CONFIG_BYTES))
        named = parse_json(text)
        fields = bridged_settings(named, own) or settings_of(named, layers, length)
    except (ModelRefused, LimitExceeded) as error:
        raise ConfigError(f"model.hf: {name}: {error}") from None
    except (OSError, ValueError, TypeError, LookupError, AttributeError, ArithmeticError) as error:
        raise ConfigError(f"model.hf: {name}: its config.json cannot be used: {error!r}") from None
    model = {key: fields.pop(key) for key in ModelConfig.model_fields if key in fields} | own
    if isinstance(further := own.get("megatron", {}), dict):
        model["megatron"] = fields | further
    return tree | {"model": model | {"hf_config": text}}


def read_settings(path: Path) -> dict[str, Any]:
    """The settings of a file, not yet checked; numbers are still text. Raises ConfigError."""
    try:
        tree = read_yaml(path, as_typed=True)
    except YamlRefused as error:
        raise ConfigError(str(error)) from None
    if tree is None:
        return {}
    if not isinstance(tree, dict):
        raise ConfigError(
            f"{path} holds {shown(tree)}; write sections, such as 'train:', at its top"
        )
    return tree


def _apply(tree: dict[str, Any], override: str) -> None:
    """Put one `section.name=value` into the tree, making sections that are not there yet."""
    name, equals, text = override.partition("=")
    keys = name.strip().split(".")
    if not equals or not all(keys):
        raise ConfigError(f"--set {override}: write it as section.name=value")
    if len(keys) > MOST_NESTING:
        raise ConfigError(
            f"--set {shown(name)}: the name has more than the limit of {MOST_NESTING} parts"
        )
    for depth in range(len(keys)):
        _refuse_secret(keys[: depth + 1])
    try:
        # In a path, * [ { # and : are not YAML's.
        is_text = types_at(keys) - {"null"} == {"string"}
        is_plain = is_text and not re.match(r"""\s*(["']|!!|(?i:~|null|none|)\s*$)""", text)
        value = text.strip() if is_plain else parse_yaml(text, as_typed=True)
    except YamlTooLarge as error:
        raise ConfigError(f"--set {name}: {error}") from None
    except YamlRefused as error:
        raise ConfigError(f"--set {override}: not YAML: {error}") from None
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
                f"--set {override}: {'.'.join(keys[:depth])} is {shown(inner)}, not a section"
            )
        node = inner
    node[keys[-1]] = value


def _meant(value: Any, place: tuple[str | int, ...]) -> Any:
    """A value as it was typed -> what it means at this setting: text stays text."""
    # megatron-core's fields have no schema here.
    is_free = place[:2] == ("model", "megatron")
    types = {"object", "array", "number", "null"} if is_free else types_at(place)
    match value:
        case dict() if "object" in types:
            return {key: _meant(each, (*place, key)) for key, each in value.items()}
        case list() if "array" in types:
            return [_meant(each, (*place, 0)) for each in value]
        case False if "off" in (schema_at(place) or {}).get("enum", ()):
            return "off"
        case "None" if "null" in types:
            return None
        case str() if "integer" in types and re.fullmatch(r"[1-9]\d{,2}\.000", value):
            raise ConfigError(
                f"{'.'.join(map(str, place))}: {value} given, which may mean two numbers; write "
                f"{value[:-4]} or {value.replace('.', '')}"
            )
        case str() if types & {"integer", "number"}:
            return as_number(value)
    return value


def _refuse_secret(keys: Sequence[str]) -> None:
    schema = schema_at(keys)
    if schema is not None and is_secret(schema):
        name = ".".join(keys)
        raise ConfigError(
            f"--set {name}: everybody on this host can read the arguments of a process; set "
            f"{name}_env to the name of an environment variable that has it"
        )


def _explain(detail: ErrorDetails) -> Iterator[str]:
    """Turn one of pydantic's errors into readable lines."""
    place, value = detail["loc"], detail["input"]
    if len(place) > 1 and "anyOf" in (schema_at(place[:-1]) or ()):
        place = place[:-1]  # without the type that the value does not have
    name = ".".join(_written(part) for part in place)
    match detail["type"]:
        case "value_error" if len(place) <= 1:
            # Cross checks of a section or of the whole: their lines name the settings themselves.
            yield from str(detail["ctx"]["error"]).splitlines()
        case "value_error":
            yield f"{name}: {detail['ctx']['error']}"
        case "extra_forbidden" if isinstance(value, dict) and value and name in _OTHER_SECTIONS:
            for key in value:
                yield from _explain({**detail, "loc": (name, key), "input": None})
        case "extra_forbidden" | "invalid_key":
            yield f"{name}: no such setting; {_instead(place)}"
        case "missing":
            yield f"{name}: required; set it in the file, or with --set {name}=VALUE"
        case _:
            schema = schema_at(place)
            assert schema is not None, f"a setting that exists has a schema: {name}"
            given = "a value that is not shown" if is_secret(schema) else shown(value)
            yield f"{name}: {given} given; must be {allowed(schema)}"


def _written(key: str | int) -> str:
    return key if isinstance(key, str) and key.isprintable() else shown(key)


def _instead(place: tuple[str | int, ...]) -> str:
    """What was probably meant by a setting that does not exist."""
    names = [each.name for each in all_settings()]
    section, leaf = ".".join(map(str, place[:-1])), str(place[-1]).lstrip("-").replace("-", "_")
    if not section.startswith("megatron"):
        # These are written by `everstep megatron`, so a user hardly means them.
        names = [each for each in names if not each.startswith("megatron.load.")]
    if any(isinstance(part, int) for part in place[:-1]):
        # An entry of a list, such as a stage, has settings of its own.
        own = list((schema_at(place[:-1]) or {}).get("properties", ()))
        meant = closest(leaf, own)
        return f"did you mean {meant}?" if meant else f"this entry may have {', '.join(own)}"
    if ours := _OURS.get(f"{section}.{leaf}"):
        return f"did you mean {ours}?"
    # A right name in the wrong section is closer than any spelling, and a sibling than others.
    for each in (*names, *_OURS):
        # What ends another program's name, such as interval, is ours only in the right section.
        fits = each not in _OURS or "." not in each or _OURS[each].startswith(section)
        if fits and each.rpartition(".")[2] == leaf:
            return f"did you mean {_OURS.get(each, each)}?"
    beside = [each for each in names if each.rpartition(".")[0] == section]
    if not section:
        beside += RunConfig.model_fields
    for choices in (beside, names) if beside else ():
        leaves = {each.rpartition(".")[2]: each for each in choices}
        if (meant := closest(leaf, leaves)) is not None:
            return f"did you mean {leaves[meant]}?"
    return "everstep config lists them all"
