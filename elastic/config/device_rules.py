"""The rules about hardware trouble: health/rules.yaml, and the rows that a user has for it.

A user's row replaces one of the shipped file as a whole. XIDs and recovery actions may be new ones,
as drivers learn more of them; other names must be known, as no probe reports anything else.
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
    """A file of rules cannot be used; the message has one line per problem."""


def load_rules(path: str | None = None) -> Rules:
    """The shipped rules, with the rows of the file at `path` in their places.

    Raises RulesRefused, which names file, line and what is allowed.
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
        raise RulesRefused(f"health.policy: {path} holds {shown(tree)}; write sections of rules")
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
    """Each problem, behind the keys that lead to its place."""
    for name, rows in tree.items():
        if name not in list(Section):
            yield (name,), f"{shown(name)}: no such section; allowed: {', '.join(Section)}"
            continue
        if not isinstance(rows, dict):
            yield (name,), f"{name}: {shown(rows)} given; write a row for each code"
            continue
        known = getattr(rules, name)
        for code, row in rows.items():
            where = f"{name}.{code}"
            if name in NUMBERED and (not isinstance(code, int) or isinstance(code, bool)):
                yield (name, code), f"{where}: the code must be a whole number"
            elif name not in NUMBERED and code not in known:
                nearest = closest(str(code), known)
                hint = f" did you mean {nearest}?" if nearest else ""
                yield (name, code), f"{where}: no such code;{hint} allowed: {', '.join(known)}"
            else:
                try:
                    _rows(Section(name), {code: row})
                except msgspec.ValidationError as error:
                    yield _explained(name, code, row, str(error))


def _explained(section: str, code: Any, row: Any, error: str) -> tuple[tuple[Any, ...], str]:
    """Where a row is wrong, and what may be there."""
    found = re.search(r"at `\$\.(\w+)`", error)
    field = found[1] if found else None
    where = f"{section}.{code}"
    if field is None or not isinstance(row, dict):
        return (section, code), f"{where}: {error[0].lower()}{error[1:]}"
    given = f"{where}.{field}: {shown(row.get(field))} given"
    if field in CHOICES:
        return (section, code, field), f"{given}; allowed: {', '.join(CHOICES[field])}"
    return (section, code, field), f"{given}; {error.partition(' - ')[0]}"


def _line(document: yaml.Node | None, place: tuple[Any, ...]) -> int:
    """The line of the key that `place` ends with."""
    line = 0
    for key in place:
        if not isinstance(document, yaml.MappingNode):
            break
        for name, value in document.value:
            if name.value == str(key):
                line, document = name.start_mark.line, value
                break
    return line + 1
