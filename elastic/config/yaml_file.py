"""YAML files that people write: read strictly, and quoted in messages as they were written.

PyYAML takes the last of two equal keys without a word, and lets what its conversions of scalars
raise pass through. Here the first is refused, and whatever cannot be read is a YamlRefused that
names the line. PyYAML also follows YAML 1.1, where 010 is 8 and 1:30 is 90: here the one is 10,
and the other no number. A text beyond `elastic.config.limits` is refused before its aliases are
expanded.
"""

from __future__ import annotations

import codecs
import difflib
import math
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

import yaml

from everstep.elastic.config.limits import (
    MIB,
    MOST_FILE_BYTES,
    MOST_NESTING,
    MOST_YAML_VALUES,
    LimitExceeded,
    read_limited,
)

LONGEST_NUMBER = 10**18
"""Whole numbers from here on are quoted by their size."""
LONGEST_TEXT = 60
"""Characters of a text that are quoted."""
NUMBER = re.compile(r"[-+]?[\d.]+(e[-+]?\d+)?", re.ASCII | re.IGNORECASE)
NO_BREAK_SPACE = re.compile("[\xa0\u202f]")
# The look-behind keeps the search linear in a long run of spaces.
LAYOUT = re.compile(
    r"^[- \xa0\u202f]*(\w+:[ \xa0\u202f]+)?|(?<![ \xa0\u202f])[ \xa0\u202f]++\r?$", re.MULTILINE
)


class YamlRefused(ValueError):
    """A text is not YAML, or a file cannot be read; the message is one line."""


class YamlTooLarge(YamlRefused):
    """A text may be YAML, but is beyond a limit."""


def yaml_text(path: Path) -> str:
    """The text of a file. Raises YamlRefused, which names it."""
    try:
        data = read_limited(path)
        is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        text = data.decode("utf-16" if is_wide else "utf-8-sig")
    except LimitExceeded as error:
        raise YamlTooLarge(str(error)) from None
    except OSError as error:
        raise YamlRefused(f"{path} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError as error:
        raise YamlRefused(f"{path} cannot be read: byte {error.start} is not UTF-8") from None
    if not NO_BREAK_SPACE.search(text):
        return text
    # Copied from a page, indentation and the space behind a colon are often no-break spaces.
    return LAYOUT.sub(lambda found: NO_BREAK_SPACE.sub(" ", found[0]), text)


def read_yaml(path: Path, *, as_typed: bool = False) -> Any:
    """What the file holds; None if it is empty. Raises YamlRefused, which names the file."""
    return parse_yaml_file(path, yaml_text(path), as_typed=as_typed)


def parse_yaml_file(path: Path, text: str, *, as_typed: bool = False) -> Any:
    """`read_yaml` for a caller that has the text already; a pipe can be read only once."""
    try:
        return parse_yaml(text, as_typed=as_typed)
    except YamlTooLarge as error:
        raise YamlTooLarge(f"{path}, {error}") from None
    except YamlRefused as error:
        raise YamlRefused(f"{path} is not YAML: {error}") from None


def parse_yaml(text: str, *, as_typed: bool = False) -> Any:
    """The value of a text. Raises YamlRefused with the place, counted from 1, and the reason.

    `as_typed`: numbers and dates stay text, for who knows where one is meant (`as_number`).
    """
    _check_limits_quickly(text)
    try:
        return yaml.load(text, _TypedLoader if as_typed else _StrictLoader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        place = f"line {mark.line + 1}, column {mark.column + 1}: " if mark is not None else ""
        is_alias = "alias" in f"{error.context} {error.problem}"
        remedy = "; put text that begins with * into quotes" if is_alias else ""
        raise YamlRefused(f"{place}{error.problem}{remedy}") from None
    except yaml.YAMLError as error:
        raise YamlRefused(" ".join(str(error).split())) from None


def as_number(text: str) -> int | float | str:
    """The number that a text spells, or else the text. 010, 1_000, 0x10 and 1e5 are whole."""
    digits = text.strip().replace("_", "").lower()
    with suppress(ValueError):
        return int(digits, 0 if re.match("[-+]?0[xob]", digits) else 10)
    with suppress(ValueError, ArithmeticError):
        value = float(re.sub(r"\.(?=inf|nan)", "", digits))
        # A float has too few digits for a seed.
        is_whole = "e" in digits and abs(value) < 2**64 and Decimal(digits) % 1 == 0
        return int(Decimal(digits)) if is_whole else value
    return text


def shown(value: object) -> str:
    """A value as a message quotes it: on one line, of bounded length, words as YAML has them."""
    match value:
        case None:
            return "null"
        case bool():
            return "true" if value else "false"
        case int() if abs(value) >= LONGEST_NUMBER:
            return f"a number of {int(math.log10(abs(value))) + 1} digits"
        case str() if len(value) > LONGEST_TEXT:
            return f"{value[:LONGEST_TEXT]!r}... ({len(value)} characters)"
        case dict():
            return "a section"
        case list() | tuple() | set() | bytes():
            return f"a {type(value).__name__}"
        case str() if NUMBER.fullmatch(value):
            return value  # YAML takes 1e-9 for text; who wrote it does not.
        case str():
            return repr(value)
        case _:
            return str(value)


def closest(name: str, known: Iterable[str]) -> str | None:
    """The known name that a misspelled one probably means; None if none is close."""
    return next(iter(difflib.get_close_matches(name, list(known), n=1)), None)


@dataclass(slots=True)
class _Extent:
    """The size of a value with its aliases expanded. `levels` is 0 for a scalar."""

    values: int = 1
    characters: int = 0
    levels: int = 0


class _ExpansionCheck:
    """Follows the events of a parser, and raises YamlTooLarge at the first beyond a limit.

    A merge key counts as the alias that it has, which is at least what it adds.
    """

    def __init__(self) -> None:
        self._total = _Extent(values=0)
        # The lists and mappings that have begun and not ended, each with its anchor.
        self._open: list[tuple[str | None, _Extent]] = []
        self._anchors: dict[str | None, _Extent] = {}

    def add(self, event: Any) -> None:
        match event:
            case yaml.ScalarEvent():
                self._count(event, extent := _Extent(characters=len(event.value)))
                self._complete(event.anchor, extent)
            case yaml.CollectionStartEvent():
                self._count(event, extent := _Extent(levels=1))
                self._open.append((event.anchor, extent))
            case yaml.CollectionEndEvent():
                self._complete(*self._open.pop())
            case yaml.AliasEvent():
                if any(anchor == event.anchor for anchor, _ in self._open):
                    self._refuse(event, "an alias is inside the value that it names; remove it")
                # The loader refuses an alias without an anchor.
                self._count(event, extent := self._anchors.get(event.anchor, _Extent()))
                self._complete(None, extent)

    def _count(self, event: Any, extent: _Extent) -> None:
        self._total.values += extent.values
        self._total.characters += extent.characters
        if len(self._open) + extent.levels > MOST_NESTING:
            limit = f"{MOST_NESTING} levels"
            self._refuse(event, f"the YAML is nested deeper than the limit of {limit}; flatten it")
        if self._total.values > MOST_YAML_VALUES:
            limit = f"{MOST_YAML_VALUES:,} values"
        elif self._total.characters > MOST_FILE_BYTES:
            limit = f"{MOST_FILE_BYTES // MIB} MiB"
        else:
            return
        self._refuse(
            event, f"with its aliases expanded, the YAML exceeds the limit of {limit}; shorten it"
        )

    def _complete(self, anchor: str | None, extent: _Extent) -> None:
        self._anchors[anchor] = extent
        if self._open:
            outer = self._open[-1][1]
            outer.values += extent.values
            outer.characters += extent.characters
            outer.levels = max(outer.levels, extent.levels + 1)

    def _refuse(self, event: Any, problem: str) -> None:
        mark = event.start_mark
        raise YamlTooLarge(f"line {mark.line + 1}, column {mark.column + 1}: {problem}")


def _check_limits_quickly(text: str) -> None:
    """Check a text with libyaml, which reaches a limit many times as fast as PyYAML's own parser.

    The two differ in the syntax that they accept, so the loader has the last word on that, and
    checks the limits again.
    """
    if yaml.__with_libyaml__:
        check = _ExpansionCheck()
        with suppress(yaml.YAMLError, UnicodeError):
            for event in yaml.parse(text, yaml.CSafeLoader):
                check.add(event)


class _StrictLoader(yaml.SafeLoader):
    """Refuses equal keys, scalars that do not fit their type, and what is beyond the limits."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._expansion = _ExpansionCheck()

    def get_event(self) -> Any:
        event = super().get_event()  # type: ignore[no-untyped-call]
        self._expansion.add(event)
        return event

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        # Here every mapping passes once, before "<<" adds keys that others may replace.
        node: yaml.MappingNode = super().compose_mapping_node(anchor)
        lines: dict[tuple[str, str], int] = {}
        for key, _ in node.value:
            if not isinstance(key, yaml.ScalarNode):
                continue
            name = (key.tag, key.value)
            if name in lines:
                problem = (
                    f"{shown(key.value)} is given twice, first in line {lines[name]}; keep one"
                )
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
            lines[name] = key.start_mark.line + 1
        return node

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        try:
            if isinstance(node, yaml.ScalarNode) and node.tag.endswith((":int", ":float")):
                return as_number(node.value)
            return super().construct_object(node, deep)
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError):
            kind = node.tag.rpartition(":")[2]
            raise yaml.MarkedYAMLError(
                problem=f"{shown(node.value)} cannot be read as {kind}; quote it if it is text",
                problem_mark=node.start_mark,
            ) from None


class _TypedLoader(_StrictLoader):
    """Leaves numbers and dates as they were typed."""

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        if isinstance(node, yaml.ScalarNode) and node.tag.endswith(
            (":int", ":float", ":timestamp")
        ):
            return node.value
        return super().construct_object(node, deep)
