"""The page of commands, from their `--help` texts."""

import inspect
from typing import Any

import typer

from docs.reference.text import blocks, prose, table
from everstep.trainer.cli.main import app
from everstep.trainer.cli.overview import GROUPS

INTRODUCTION = """
# Commands

This page lists every command with its arguments and options. `everstep COMMAND --help` prints the
same text, and `python -m everstep` is the same program as `everstep`.
"""


def page() -> str:
    """The Markdown of commands.md."""
    program: Any = typer.main.get_command(app)
    parts = [INTRODUCTION, _section(program, "everstep")]
    for title, summaries in GROUPS.items():
        rows = ((f"[`{name}`](#everstep-{name})", text) for name, text in summaries.items())
        parts += [f"## {title}", table(["Command", "Purpose"], rows)]
        for name in summaries:
            command = program.commands[name]
            parts.append(_section(command, f"everstep {name}"))
            for word, inner in getattr(command, "commands", {}).items():
                parts.append(_section(inner, f"everstep {name} {word}"))
    return blocks(*parts)


def _section(command: Any, name: str) -> str:
    """A command's usage, description and options."""
    context = command.context_class(command, info_name=name)
    records = filter(None, (each.get_help_record(context) for each in command.params))
    rows = [(_code(names), prose(text.replace(r"\[", "["))) for names, text in records]
    return blocks(
        f"{'#' * (len(name.split()) + 1)} `{name}`",
        f"```text\n{name} {' '.join(command.collect_usage_pieces(context))}\n```",
        prose(inspect.cleandoc(command.help)),
        table(["Argument or option", "Description"], rows) if rows else "",
    )


def _code(usage: str) -> str:
    """An option's usage as code. GitHub and MkDocs disagree about a `|` in a table's code span."""
    return f"`{usage.replace('|', ' or ')}`"
