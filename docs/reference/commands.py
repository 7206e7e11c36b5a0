"""The page of commands, from their `--help` texts."""

import inspect
from collections.abc import Iterator
from typing import Any

import typer

from docs.reference.text import blocks, prose, table
from everstep.trainer.cli.main import app

INTRODUCTION = """
# Commands

This page lists every command with its arguments and options. `everstep COMMAND --help` prints the
same text, and `python -m everstep` is the same program as `everstep`.
"""


def page() -> str:
    """The Markdown of commands.md."""
    return blocks(INTRODUCTION, *_sections(typer.main.get_command(app), "everstep"))


def _sections(command: Any, name: str) -> Iterator[str]:
    """The section of a command, followed by those of its subcommands."""
    context = command.context_class(command, info_name=name)
    records = filter(None, (each.get_help_record(context) for each in command.params))
    rows = [(_code(names), prose(text.replace(r"\[", "["))) for names, text in records]
    yield blocks(
        f"{'#' * max(2, len(name.split()))} `{name}`",
        f"```text\n{name} {' '.join(command.collect_usage_pieces(context))}\n```",
        prose(inspect.cleandoc(command.help)),
        table(["Argument or option", "Description"], rows) if rows else "",
    )
    for word, inner in sorted(getattr(command, "commands", {}).items()):
        if not inner.hidden:
            yield from _sections(inner, f"{name} {word}")


def _code(usage: str) -> str:
    """An option's usage as code. GitHub and MkDocs disagree about a `|` in a table's code span."""
    return f"`{usage.replace('|', ' or ')}`"
