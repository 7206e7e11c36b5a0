"""The `script` section: the user's training script and its arguments."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final, Literal

from pydantic import Field, model_validator

from everstep.elastic.config.base import Settings, Text
from everstep.elastic.config.cluster import MAX_DEVICES
from everstep.elastic.config.log_names import train_alike

_ARGUMENT: Final = re.compile(r"(?<=\s)(--?[a-zA-Z][\w.-]*|\+*[\w.]+=\S+)")
"""A flag, or an override such as Bridge's `train.train_iters=5`."""
_EXPANSION: Final = r"\$(?:\w+|\{\w*\}?|\(|[@*#?$!])|`"
_SYNTAX: Final = re.compile(
    rf"""(?P<comment> (?<!\S) \#[^\n]* )
    # YAML may have joined the lines, or removed the indentation that separated their words.
    | (?P<end_of_line> (?<!\S) \\(?=\s|\Z) | \\(?=\s+--|\s*\Z|[ \t]+\n) )
    | (?P<within_word> \\\n )
    | (?P<literal> '[^']*' | (?:\\[^\n])+\#? )
    | (?P<double> "(?:\\.|[^"\\])*" )
    | (?P<shell> {_EXPANSION} | \$['"] | (?<![^\s=]) ~(?:[\w.-]*/|(?!\S))
        | (?<!\S) (?:[|&;<]{{1,2}} | [\d&]?>{{1,2}}(?:&\d)?) (?!\S) )""",
    re.VERBOSE | re.DOTALL,
)
_IN_DOUBLE_QUOTES: Final = re.compile(rf"\\.|{_EXPANSION}", re.DOTALL)
_UNEXPANDED: Final = re.compile(
    r"""(?:--[\w.-]+=)? ( ~/ | \$\( | \$(?:[A-Za-z_]\w*|\{\w+\})(?=/|$) | \\$ )
    | [\w./:=+-]* ( (?<=/)\$\( | \$(?:[A-Z_][A-Z\d_]*\b|\{[A-Z_][A-Z\d_]*(?![\w.])\}?)(?=\S*$) )""",
    re.VERBOSE,
)
"""A word that is no regular expression, no template of the script's own and no line for `bash -c`.
Further into a word, only capitals tell a shell's variable from a template's."""
NumaBinding = Literal["node", "socket", "exclusive", "core-complex"]


@dataclass(frozen=True, slots=True)
class Form:
    """torchrun's options -m, --no-python and --numa-binding."""

    is_module: bool = False
    is_program: bool = False
    numa_binding: NumaBinding | None = None


@dataclass(frozen=True, slots=True)
class Script:
    """The command of a rank, and the world size to validate it for. See `ScriptConfig`."""

    path: str
    arguments: tuple[str, ...]
    world_size: int
    module: str | None = None
    wrapper: tuple[str, ...] = ()
    is_program: bool = False
    numa_binding: NumaBinding | None = None

    def command(self, python: str) -> tuple[str, ...]:
        """Return the command line that torchrun would start with the interpreter `python`."""
        if self.is_program:
            return self.path, *self.arguments
        target = ("-m", self.module) if self.module else (self.path,)
        return *self.wrapper, python, "-u", *target, *self.arguments

    def settings(self) -> dict[str, Any]:
        """Return the `script` section of a job file, without the options that were not given."""
        values = ((field, getattr(self, field.name)) for field in fields(self))
        return {field.name: value for field, value in values if value != field.default}


def job_name(script: Script) -> str:
    """Return the default job name for a script, which is derived from its file or module."""
    name = script.module or Path(script.path).stem
    return re.sub("[^a-z0-9]+", "-", name.lower())[:63].strip("-") or "script"


def split_arguments(line: str) -> list[str]:
    """Split a command line as a shell would, but refuse what it would expand. Raises ValueError."""

    def for_shlex(found: re.Match[str]) -> str:
        # shlex keeps some backslashes, and would see a comment in the middle of a word.
        match found.lastgroup:
            case "comment" if "\n" not in line.rstrip():
                _check_comment(found[0])
            case "shell":
                raise _needs_shell("arguments", found[0])
            case "double":
                return _IN_DOUBLE_QUOTES.sub(in_double_quotes, found[0])
            case "literal":
                return found[0]
            case "end_of_line":
                return " "
        return ""

    def in_double_quotes(found: re.Match[str]) -> str:
        if not found[0].startswith("\\"):
            raise _needs_shell("arguments", found[0])
        return {"$": "$", "`": "`", "\n": ""}.get(found[0][1], found[0])

    text = _SYNTAX.sub(for_shlex, line)
    try:
        return shlex.split(text)
    except ValueError as error:
        raise ValueError(
            f"script.arguments: {error}. Check the quotes and backslashes, or write a list."
        ) from None


def check_paths(section: Mapping[str, Any]) -> None:
    """Raise ValueError if a word of a handwritten `script` section counts on a shell."""
    for name in "path", "wrapper", "arguments":
        value = section.get(name)
        # Arguments in one text have quotes to say what is meant.
        for word in [value] if name == "path" else value if isinstance(value, list) else ():
            if isinstance(word, str) and (found := _UNEXPANDED.match(word)):
                raise _needs_shell(name, found[1] or found[2])


def _needs_shell(setting: str, text: str) -> ValueError:
    literal = " To give the script these very characters, put them in single quotes within a text."
    return ValueError(
        f"script.{setting}: {text} means something to a shell, but none reads a job file. Write "
        "what it stands for, or let your shell write the file with `everstep megatron --dry-run "
        f"... > FILE`.{literal if setting == 'arguments' else ''}"
    )


def _check_comment(comment: str) -> None:
    """Raise ValueError if the comment of a single line may have swallowed later lines."""
    if hidden := _ARGUMENT.findall(comment):
        raise ValueError(
            f"script.arguments: A comment hides {', '.join(hidden)}, because it runs to the end of "
            "its line, and YAML may have joined several lines. Begin the text with `|` and give "
            "the comment its own line, or remove it."
        )


class ScriptConfig(Settings):
    """The training script, as `everstep megatron --dry-run` writes it (docs/torchrun.md)."""

    path: Text
    """The script's Python file or, with script.is_program, the program. The path must be the same
    on every node."""
    arguments: tuple[str, ...] = ()
    """Command-line arguments of the script. You can also write them as one string, which is split
    as in a shell. Nothing is expanded, so `$NAME`, `$(...)`, `~/` and redirections are refused.
    To pass them literally, write one string and put them in single quotes there."""
    module: Text | None = None
    """Name of the module to run, as with `torchrun -m`. script.path is then its file."""
    wrapper: tuple[str, ...] = ()
    """Command that starts Python for each rank, such as `[numactl, --membind=0]`. These are the
    words between `--no-python` and `python`, which may have no option but `-u`. A command that pip
    or uv has installed for everstep's Python counts as a script."""
    is_program: bool = False
    """Whether script.path is any other program, as with `torchrun --no-python`. everstep can only
    restart it (docs/forks.md)."""
    numa_binding: NumaBinding | None = None
    """How each rank is bound to the CPUs near its GPU, as with `torchrun --numa-binding`."""
    world_size: int = Field(default=0, ge=0, le=MAX_DEVICES)
    """World size for which the script's arguments are validated. 0 means the size of one replica.
    """

    @model_validator(mode="before")
    @classmethod
    def _split(cls, section: Any) -> Any:
        if isinstance(section, dict) and isinstance(line := section.get("arguments"), str):
            return section | {"arguments": split_arguments(line)}
        return section

    def is_command_of(self, settings: Mapping[str, Any]) -> bool:
        """Return whether a job's `settings` have this script and, names of logs aside, flags."""
        theirs = settings.get("script", {})
        is_same_script = bool(theirs.get("path") == self.path)
        return is_same_script and train_alike(theirs.get("arguments", ()), self.arguments)

    @property
    def called(self) -> Script:
        """The script with its command line."""
        values = {field.name: getattr(self, field.name) for field in fields(Script)}
        return Script(**values)
