"""The page of commands, from their `--help` texts."""

import inspect
from collections.abc import Iterator
from typing import Any

import typer

from docs.reference.text import blocks, prose, table
from everstep.trainer.cli.main import app
from everstep.trainer.cli.overview import GROUPS

INTRODUCTION = """
# Commands

`everstep COMMAND --help` prints the same text as this page, and `python -m everstep` is the same
program as `everstep`.
"""


def page() -> str:
    """The Markdown of commands.md."""
    program: Any = typer.main.get_command(app)
    parts = [INTRODUCTION, _section(program, "everstep")]
    for title, summaries in GROUPS.items():
        rows = ((f"[`{name}`](#everstep-{name})", text) for name, text in summaries.items())
        parts += [f"## {title}", table(["Command", "Purpose"], rows)]
        for name in summaries:
            for words, command in _with_subcommands(f"everstep {name}", program.commands[name]):
                parts.append(_section(command, words))
    return blocks(*parts)


def _with_subcommands(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    yield name, command
    for word, inner in getattr(command, "commands", {}).items():
        yield f"{name} {word}", inner


def _section(command: Any, name: str) -> str:
    """A command's usage, description and options."""
    context = command.context_class(command, info_name=name)
    return blocks(
        f"{'#' * (len(name.split()) + 1)} `{name}`",
        f"```text\n{name} {' '.join(command.collect_usage_pieces(context))}\n```",
        prose(inspect.cleandoc(command.help)),
        _options(command),
    )


def _options(command: Any) -> str:
    """The table of a command's arguments and options."""
    context = command.context_class(command)
    records = filter(None, (each.get_help_record(context) for each in command.params))
    rows = [(_code(names), prose(text.replace(r"\[", "["))) for names, text in records]
    return table(["Argument or option", "Description"], rows) if rows else ""


def _code(usage: str) -> str:
    """An option's usage as code. GitHub and MkDocs disagree about a `|` in a table's code span."""
    return f"`{usage.replace('|', ' or ')}`"
