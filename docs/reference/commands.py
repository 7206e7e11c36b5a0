"""The page of commands, from their `--help` texts."""

import inspect
from collections.abc import Iterator
from typing import Any

import typer

from docs.reference.text import blocks, note, prose, table
from everstep.trainer.cli.main import app
from everstep.trainer.cli.overview import GROUPS
from everstep.trainer.config.frozen_notes import FROZEN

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
        if title == FROZEN:
            continue
        rows = ((f"[`{name}`](#everstep-{name})", text) for name, text in summaries.items())
        parts += [f"## {title}", table(["Command", "Purpose"], rows)]
        for name in summaries:
            for words, command in _with_subcommands(f"everstep {name}", program.commands[name]):
                if command.rich_help_panel != FROZEN:
                    parts.append(_section(command, words))
    return blocks(*parts)


def frozen_part() -> str:
    """The frozen loop's own commands, and what it adds to the others."""
    program: Any = typer.main.get_command(app)
    own, shared = ["## Commands"], ["## Additions to other commands"]
    for name, outer in program.commands.items():
        for words, command in _with_subcommands(f"everstep {name}", outer):
            options = _options(command, is_frozen=True)
            if FROZEN in (outer.rich_help_panel, command.rich_help_panel):
                own.append(_section(command, words, level=3))
            elif options or command.epilog:
                shared += [f"### `{words}`", note(command.epilog or ""), options]
    return blocks(*own, *shared)


def _with_subcommands(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    yield name, command
    for word, inner in getattr(command, "commands", {}).items():
        yield f"{name} {word}", inner


def _section(command: Any, name: str, level: int | None = None) -> str:
    """A command's usage, description and options."""
    context = command.context_class(command, info_name=name)
    return blocks(
        f"{'#' * (level or len(name.split()) + 1)} `{name}`",
        f"```text\n{name} {' '.join(command.collect_usage_pieces(context))}\n```",
        prose(inspect.cleandoc(command.help)),
        _options(command, is_frozen=False),
    )


def _options(command: Any, *, is_frozen: bool) -> str:
    """The table of the options that are in the frozen loop's panel of `--help`, or of the rest."""
    context = command.context_class(command)
    chosen = (each for each in command.params if (each.rich_help_panel == FROZEN) == is_frozen)
    records = filter(None, (each.get_help_record(context) for each in chosen))
    rows = [(_code(names), prose(text.replace(r"\[", "["))) for names, text in records]
    return table(["Argument or option", "Description"], rows) if rows else ""


def _code(usage: str) -> str:
    """An option's usage as code. GitHub and MkDocs disagree about a `|` in a table's code span."""
    return f"`{usage.replace('|', ' or ')}`"
