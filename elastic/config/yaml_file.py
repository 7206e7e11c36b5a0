"""YAML files that people write: read strictly, and quoted in messages as they were written.

PyYAML takes the last of two equal keys without a word, and lets what its conversions of scalars
raise pass through. Here the first is refused, and whatever cannot be read is a YamlRefused that
names the line. PyYAML also follows YAML 1.1, where 010 is 8 and 1:30 is 90: here the one is 10,
and the other no number.
"""

from __future__ import annotations

import codecs
import difflib
import math
import re
from collections.abc import Iterable
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Any

import yaml

LONGEST_NUMBER = 10**18
"""Whole numbers from here on are quoted by their size."""
LONGEST_TEXT = 60
"""Characters of a text that are quoted."""
NUMBER = re.compile(r"[-+]?[\d.]+(e[-+]?\d+)?", re.ASCII | re.IGNORECASE)
LAYOUT = re.compile(r"^[- \xa0\u202f]*(\w+:[ \xa0\u202f]+)?|[ \xa0\u202f]+\r?$", re.MULTILINE)


class YamlRefused(ValueError):
    """A text is not YAML, or a file cannot be read; the message is one line."""


def yaml_text(path: Path) -> str:
    """The text of a file. Raises YamlRefused, which names it."""
    try:
        data = path.read_bytes()
        is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        text = data.decode("utf-16" if is_wide else "utf-8-sig")
    except OSError as error:
        raise YamlRefused(f"{path} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError as error:
        raise YamlRefused(f"{path} cannot be read: byte {error.start} is not UTF-8") from None
    # Copied from a page, indentation and the space behind a colon are often no-break spaces.
    return LAYOUT.sub(lambda found: re.sub("[\xa0\u202f]", " ", found[0]), text)


def read_yaml(path: Path, *, as_typed: bool = False) -> Any:
    """What the file holds; None if it is empty. Raises YamlRefused, which names the file."""
    text = yaml_text(path)
    try:
        return parse_yaml(text, as_typed=as_typed)
    except YamlRefused as error:
        raise YamlRefused(f"{path} is not YAML: {error}") from None


def parse_yaml(text: str, *, as_typed: bool = False) -> Any:
    """The value of a text. Raises YamlRefused with the place, counted from 1, and the reason.

    `as_typed`: numbers and dates stay text, for who knows where one is meant (`as_number`).
    """
    try:
        return yaml.load(text, _TypedLoader if as_typed else _StrictLoader)
    except RecursionError:
        raise YamlRefused("it is nested too deeply") from None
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


class _StrictLoader(yaml.SafeLoader):
    """Refuses equal keys, and scalars that do not fit their type, with their place."""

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
