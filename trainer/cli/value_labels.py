"""Labels the values of options in `--help` with plain words, in place of Python's type names."""

from __future__ import annotations

import re
from typing import Any, Final

WORDS: Final = {"str": "text", "int": "integer", "float": "number", "Path": "path"}
_TYPE_NAME: Final = re.compile(r"<(?:list\[)?(\w+)(?: range)?\]?")
"""Matches the start of <str>, <int range> or <list[Path]>. A range's limits are shown anyway."""


def label_values(command: Any) -> None:
    """Relabel the options and arguments of a command and of its subcommands."""
    for parameter in command.params:
        _relabel(parameter)
    # typer creates the option --help only when it is needed.
    get_help_option = command.get_help_option
    command.get_help_option = lambda context: _relabel(get_help_option(context))
    for subcommand in getattr(command, "commands", {}).values():
        label_values(subcommand)


def _relabel(parameter: Any) -> Any:
    def display_type(context: Any) -> str:
        if getattr(parameter, "is_flag", False):
            return ""
        label = type(parameter).display_type(parameter, context)
        return _TYPE_NAME.sub(lambda name: f"<{WORDS.get(name[1], name[1])}", label)

    # Older versions of typer lack this method, and print TEXT, INTEGER and so on.
    if hasattr(parameter, "display_type"):
        parameter.display_type = display_type
    return parameter
