"""Keeps the text of flags that Megatron does not know out of reports and notifications.

Any of them may be a secret, whatever its name. Numbers and truth values stay.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Final

from everstep.elastic.config.command_line import field_name, option_name
from everstep.elastic.run_files.redaction import REDACTED, SHORTEST_SECRET

FLAGS_BY_RELEASE: Final = Path(__file__).with_name("flags_by_release.txt")
"""NVIDIA's flags, which a user may give. The job's Megatron cannot tell them from a fork's."""
_NO_TEXT: Final = re.compile(r"(-?\d*\.?\d+(e[-+]?\d+)?|true|false|none|null|)", re.IGNORECASE)
_COMMON_WORD: Final = re.compile(r"[A-Za-z][a-z]{,10}")
"""A value that everstep's own sentences may have too, such as `training`."""
_CHANGE: Final = re.compile(r"(\S+?)(:? )(.*?)( is added| is removed|)", re.DOTALL)


@cache
def megatrons_flags() -> frozenset[str]:
    """Return the field names of the flags of all releases."""
    return frozenset(line.split()[0] for line in FLAGS_BY_RELEASE.read_text().splitlines())


def without_texts(arguments: Sequence[str]) -> list[str]:
    """Return a command line without the text of its unknown flags and overrides."""
    return [head + (REDACTED if flag else value) for flag, head, value in _words(arguments)]


def texts_of(arguments: Sequence[str], shown: str) -> set[str]:
    """Return that text as an error may quote it, unless it is part of what must be `shown`."""
    texts = set()
    for flag, _, value in _words(arguments):
        if flag and (len(value) < SHORTEST_SECRET or _COMMON_WORD.fullmatch(value)):
            texts |= {f"{flag} {value}", f"{flag}={value}"}
        elif flag and value not in shown:
            texts.add(value.rstrip("="))
    return texts


def change_without_text(line: str) -> str:
    """Return a line of `changed_flags` without the values, if it has an unknown flag's text."""
    found = _CHANGE.fullmatch(line)
    if found is None or not _is_unknown(found[1]) or line.startswith("the "):
        return line
    values = re.split(r",? (?:-> )?", found[3].removesuffix("is added").removesuffix("is removed"))
    has_text = not all(map(_NO_TEXT.fullmatch, values))
    return f"{found[1]}{found[2]}{REDACTED}{found[4]}" if has_text else line


def _is_unknown(option: str) -> bool:
    return bool(option) and field_name(option) not in megatrons_flags()


def _words(arguments: Sequence[str]) -> Iterator[tuple[str, str, str]]:
    """Yield each word's option if its value is to be hidden, what precedes that, and the value."""
    option = ""
    awaits_value = False
    for word in map(str, arguments):
        name = option_name(word)
        head, value = "", word
        # The first value of a flag may look like an override, as base64 with its padding does.
        if name.startswith("-") or (name and not (awaits_value and word.endswith("="))):
            option = name
            value = word.partition("=")[2]
            head = word.removesuffix(value)
        awaits_value = word == option
        yield option if _is_unknown(option) and not _NO_TEXT.fullmatch(value) else "", head, value
