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
    """Split a command line as a shell would, but expand nothing. Raises ValueError."""
    # shlex keeps escaped line breaks, and would see a comment in the middle of a word.
    kept_or_dropped = r"""('[^']*'|"(?:\\.|[^"\\])*"|\\[^\n]#?)|\\\n|(?<!\S)#[^\n]*"""
    for found in re.finditer(kept_or_dropped, line, flags=re.DOTALL):
        if found[0].startswith("#") and "\n" not in line.rstrip():
            _check_comment(found[0])
    try:
        return shlex.split(re.sub(kept_or_dropped, r"\1", line, flags=re.DOTALL))
    except ValueError as error:
        raise ValueError(
            f"script.arguments: {error}. Check the quotes and backslashes, or write a list."
        ) from None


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
    as in a shell, without expanding variables."""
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
    loop: Literal["megatron"] = "megatron"
    """This setting has no effect, and you can leave it out."""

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
