"""Transcripts: text files that hold what happens to a controller, and beneath it what it does.

A line that begins in the first column is a command, an indented one output, and one that begins
with ``#`` a comment. The first command is the job; each event begins with its time in seconds:

    # A worker is killed.
    job tensor=2 replicas=2
    1 the ranks start
    2 node0/1 is killed
        note failure: member node0/1#1; kind process_exit; severity transient

`perform` does what the commands of such a text say on a stage, and returns the text with the output
that they really have.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

INDENT = "    "
IMPOSSIBLE = "impossible: "

Parser = Callable[[Any, str], Any]


@dataclass(frozen=True)
class Grammar:
    """What transcripts can say, and how they show the controller's response."""

    job: Callable[[str], Any]
    """Builds the stage from the first command."""
    words: Mapping[str, tuple[str, Parser]]
    commands: Mapping[str, Callable[..., object]]
    outcomes: Callable[[Any], Sequence[Any]]
    """Returns all that the controller of a stage has done so far."""
    text_of: Callable[[Any, Any], str | None]
    """Returns the line for one of these outcomes, or None if it is not shown."""


class Impossible(Exception):
    """An event cannot happen, given what the controller has decided.

    This becomes output, so that a transcript can still be rewritten after a decision has changed.
    """


class TranscriptError(ValueError):
    """A command that cannot be performed; names file, line and problem."""


def perform(text: str, name: str, grammar: Grammar) -> tuple[str, Any]:
    """The text with new output, and the stage behind it; `name` is that of the file.

    Raises TranscriptError.
    """
    stage = None
    lines: list[str] = []
    for number, line in enumerate(text.splitlines(), 1):
        if line.startswith(INDENT):
            continue
        lines.append(line)
        if not line or line.startswith("#"):
            continue
        try:
            if stage is not None:
                output = _outcome(grammar, stage, line)
            elif line.split()[0] == "job":
                stage = grammar.job(line)
                output = _output(grammar, stage, 0)
            else:
                raise ValueError("a job comes first, such as: job tensor=2 replicas=2")
        except Exception as error:
            raise TranscriptError(f"{name}:{number}: {line!r}: {error}") from error
        lines += [INDENT + shown for shown in output]
    assert stage is not None, f"{name} is empty"
    return "\n".join(lines) + "\n", stage


def _outcome(grammar: Grammar, stage: Any, line: str) -> list[str]:
    """Performs a command; returns its output."""
    found = re.fullmatch(r"([\d.]+) (.+)", line)
    if found is None or (event := _event(grammar, found[2])) is None:
        known = [f"{{SECONDS}} {form}" for form in grammar.commands]
        raise ValueError("\n  ".join(["no command; behind the job there are:", *known]))
    if float(found[1]) < stage.now:
        raise ValueError(f"it is {stage.now:g} s already")
    stage.now, done = float(found[1]), len(grammar.outcomes(stage))
    action, words = event
    try:
        action(stage, *(parse(stage, word) for parse, word in words))
    except Impossible as why:
        return [*_output(grammar, stage, done), f"{IMPOSSIBLE}{why}"]
    return _output(grammar, stage, done)


def _output(grammar: Grammar, stage: Any, since: int) -> list[str]:
    lines = (grammar.text_of(stage, each) for each in grammar.outcomes(stage)[since:])
    return [line for line in lines if line is not None]


def _event(
    grammar: Grammar, command: str
) -> tuple[Callable[..., object], list[tuple[Parser, str]]] | None:
    """What a command does, and how each of its words is read; None: there is no such command."""
    for form, action in grammar.commands.items():
        *parts, end = re.split(r"\{(\w+)\}", form)
        names = parts[1::2]
        pattern = "".join(
            f"{re.escape(fixed)}({grammar.words[name][0]})"
            for fixed, name in zip(parts[::2], names, strict=True)
        )
        if found := re.fullmatch(pattern + re.escape(end), command):
            parsers = [grammar.words[name][1] for name in names]
            return action, list(zip(parsers, found.groups(), strict=True))
    return None


def settings_of(text: str) -> dict[str, Any]:
    return {name: int(value) for name, _, value in (each.partition("=") for each in text.split())}


# Output.


def listed(members: Iterable[object]) -> str:
    return ", ".join(str(member) for member in members) or "nobody"


def note_text(event: str, fields: Mapping[str, Any]) -> str:
    return f"note {event}: " + "; ".join(f"{k} {plain(v)}" for k, v in fields.items())


def plain(value: Any) -> str:
    if isinstance(value, list | tuple):
        return "[" + ", ".join(plain(each) for each in value) + "]"
    return str(value)
