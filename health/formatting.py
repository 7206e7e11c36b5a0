"""The formatting of durations, counts and other programs' errors for messages. Pure."""

from __future__ import annotations

import re

_UNITS = (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1))
GIST_CHARACTERS = 300
_SOURCE = re.compile(r"\[\S+\.\w+:\d+\]\s*")
"""The source location with which gloo and torch begin their error messages."""
_TERMINAL_CODE = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(\x07|\x1b\\))|\r(?=\n)")
"""A color, a move of the cursor, a window's title or a link, or the first half of a line's end."""
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def duration(seconds: float) -> str:
    """Format a duration, such as 0.25 s, 4.2 s, 60 s, 2 min 5 s, 1 h or 3 d 4 h."""
    if seconds < 9.95:
        return f"{round(seconds, 3):.2g} s"
    left = round(seconds)
    if left <= 120:
        return f"{left} s"
    number = next(number for number, (_, size) in enumerate(_UNITS) if left >= size)
    (name, size), (below, part) = _UNITS[number : number + 2]
    whole, rest = divmod(round(left / part) * part, size)
    return f"{whole} {name}" + (f" {rest // part} {below}" if rest else "")


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, such as "1 slot" or "2 slots"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def step_name(step: int) -> str:
    """Name a step as Megatron's log does, which counts from 1."""
    return f"iteration {step + 1}"


def with_period(text: str) -> str:
    """End a one-line message with a period, which an inserted reason may already have."""
    return text if "\n" in text or text.endswith((".", "?", "!")) else f"{text}."


def gist(error: str) -> str:
    """Return the first line of an error without its source location, shortened if it is long."""
    line = next(iter(_SOURCE.sub("", plain_text(error)).strip().splitlines()), "")
    if len(line) <= GIST_CHARACTERS:
        return line
    beginning = line[:GIST_CHARACTERS]
    if not line[GIST_CHARACTERS].isspace():
        # Cut between words, because half an address would be worse than none.
        beginning = re.sub(r"\s\S*$", "", beginning)
    return f"{beginning} ..."


def plain_text(text: str) -> str:
    """Return another program's text without what steers a terminal. Line breaks and tabs stay."""
    return text if text.isprintable() else _CONTROL.sub(" ", _TERMINAL_CODE.sub("", text))


def printable(line: str) -> str:
    """Keep a folder's name or a rank's error from breaking the line or steering the terminal."""
    return line if line.isprintable() else "".join(it if it.isprintable() else " " for it in line)
