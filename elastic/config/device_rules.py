"""Loads the rules for hardware errors: health/rules.yaml, and the user's overrides.

A user's rule replaces the whole built-in rule for the same error. The user may add XIDs and
recovery actions, because drivers keep adding them. All other names must be known, because no health
probe reports anything else.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import cache
from importlib.resources import files
from typing import Any

import msgspec
import yaml

from everstep.elastic.config.limits import first_problems
from everstep.elastic.config.paths import located
from everstep.elastic.config.yaml_file import (
    YamlRefused,
    closest,
    parse_yaml,
    parse_yaml_file,
    shown,
    yaml_text,
)
from everstep.health.events import FaultKind, Scope, Severity
from everstep.health.rules import Ends, ReadingRule, Rule, Rules, Section

NUMBERED = (Section.XID, Section.RECOVERY_ACTION)
CHOICES = {
    "severity": Severity,
    "repeated": Severity,
    "scope": Scope,
    "kind": FaultKind,
    "ends": Ends,
}


class RulesRefused(ValueError):
    """A file of rules for hardware errors is invalid. The message has one line per problem."""


def load_rules(path: str | None = None) -> Rules:
    """Return the built-in rules for hardware errors, overridden by those in the file at `path`.

    Raises RulesRefused, which names the file, the line and the allowed values.
    """
    rules = _shipped()
    if path is None:
        return rules
    try:
        text = yaml_text(located(path))
        tree = parse_yaml_file(located(path), text)
    except YamlRefused as error:
        raise RulesRefused(f"health.policy: {error}") from None
    if not isinstance(tree, dict):
        raise RulesRefused(
            f"health.policy: {path} contains {shown(tree)}. Write sections of rules instead."
        )
    problems = list(_problems(tree, rules))
    if problems:
        document = yaml.compose(text, yaml.SafeLoader)
        lines = first_problems(
            f"  line {_line(document, at)}: {problem}" for at, problem in problems
        )
        raise RulesRefused("\n".join([f"health.policy: {path} cannot be used:", *lines]))
    sections = {name: {**getattr(rules, name), **_rows(name, tree.get(name))} for name in Section}
    return Rules(**sections)


@cache
def _shipped() -> Rules:
    tree = parse_yaml(files("everstep.health").joinpath("rules.yaml").read_text(encoding="utf-8"))
    return Rules(**{section: _rows(section, tree[section]) for section in Section})


def _rows(section: Section, rows: Mapping[Any, Any] | None) -> dict[Any, Any]:
    kind = ReadingRule if section is Section.READING else Rule
    return {code: msgspec.convert(row, kind) for code, row in (rows or {}).items()}


def _problems(tree: Mapping[Any, Any], rules: Rules) -> Iterator[tuple[tuple[Any, ...], str]]:
    """Yield the YAML key path and the message of each problem in a file of hardware error rules."""
    for name, rows in tree.items():
        if name not in list(Section):
            yield (name,), f"{shown(name)}: There is no such section. Use {', '.join(Section)}."
            continue
        if not isinstance(rows, dict):
            yield (name,), f"{name}: The value is {shown(rows)}. Write a row for each code."
            continue
        known = getattr(rules, name)
        for code, row in rows.items():
            where = f"{name}.{code}"
            if name in NUMBERED and (not isinstance(code, int) or isinstance(code, bool)):
                yield (name, code), f"{where}: The code must be a whole number."
            elif name not in NUMBERED and code not in known:
                nearest = closest(str(code), known)
                hint = f" Did you mean {nearest}?" if nearest else ""
                codes = f"The codes are {', '.join(known)}."
                yield (name, code), f"{where}: There is no such code.{hint} {codes}"
            else:
                try:
                    _rows(Section(name), {code: row})
                except msgspec.ValidationError as error:
                    yield _explained(name, code, row, str(error))


def _explained(section: str, code: Any, row: Any, error: str) -> tuple[tuple[Any, ...], str]:
    """Turn msgspec's validation error for one rule into a YAML key path and a message."""
    found = re.search(r"at `\$\.(\w+)`", error)
    field = found[1] if found else None
    where = f"{section}.{code}"
    if field is None or not isinstance(row, dict):
        return (section, code), f"{where}: {error}."
    given = f"{where}.{field}: {shown(row.get(field))} is not allowed."
    if field in CHOICES:
        return (section, code, field), f"{given} Use one of {', '.join(CHOICES[field])}."
    return (section, code, field), f"{given} {error.partition(' - ')[0]}."


def _line(document: yaml.Node | None, keys: tuple[Any, ...]) -> int:
    """Return the line number, counted from 1, of the YAML key at the end of the path `keys`."""
    line = 0
    for key in keys:
        if not isinstance(document, yaml.MappingNode):
            break
        for name, value in document.value:
            if name.value == str(key):
                line = name.start_mark.line
                document = value
                break
    return line + 1
