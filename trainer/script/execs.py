"""Notices that a script replaces itself with another script for the same Python.

Launch scripts do so to set variables that must precede the import of torch. everstep then starts
the new interpreter itself, so that it stays in the process. This module does not import torch.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NoReturn

import everstep
from everstep.trainer.config.script import Script

_OPTION: Final = re.compile(r"-([bBOqsuv]+|[WX].+)")
"""Python's options that do not change where the script and its modules are found."""
_OWN_PATH: Final = f"import sys; sys.path.append({str(Path(everstep.__file__).parents[1])!r}); "


@dataclass(frozen=True, slots=True)
class Exec:
    """A script's `exec` of Python with these `options`."""

    options: tuple[str, ...]
    script: Script
    environment: dict[str, str]

    def start_python(self, program: str) -> NoReturn:
        """Make the `exec`, but with a `program` of everstep's, which will run the script."""
        command = [sys.executable, *self.options, "-P", "-c", _OWN_PATH + program]
        os.execve(sys.executable, command, self.environment)


def on_exec(script: Script, act: Callable[[Exec | None], None]) -> None:
    """Call `act` before the running `script` makes an `exec`, with None for another program."""
    process = os.getpid()
    # A script may build the new command from this, and would find everstep's own.
    sys.orig_argv = [*replace(script, wrapper=()).command(sys.executable)]

    def audit(event: str, details: tuple[Any, ...]) -> None:
        if event != "os.exec" or os.getpid() != process:
            return
        program, command, given = details
        path = Path(f"/proc/self/fd/{program}" if type(program) is int else os.fsdecode(program))
        words = [*map(os.fsdecode, command)]
        # `execvp` tries every directory on PATH.
        if not os.access(path, os.X_OK) or words[-1].startswith(_OWN_PATH):
            return
        variables = (os.environ if given is None else given).items()
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in variables}
        act(parse_exec(script, words[1:], environment) if _is_this_python(path) else None)

    sys.addaudithook(audit)


def parse_exec(script: Script, words: Sequence[str], environment: dict[str, str]) -> Exec | None:
    """Parse the words after `python`, or return None unless they name a file or a module."""
    options: list[str] = []
    while True:
        match words[len(options) :]:
            case ["-W" | "-X" as option, value, *_]:
                options += option, value
            case [option, *_] if _OPTION.fullmatch(option):
                options.append(option)
            case ["-m", module, *rest]:
                new = replace(script, module=module, arguments=tuple(rest))
                return Exec(tuple(options), new, environment)
            case [file, *rest] if not (file.startswith("-") or Path(file).is_dir()):
                path = str(Path(file).absolute())
                new = replace(script, path=path, module=None, arguments=tuple(rest))
                return Exec(tuple(options), new, environment)
            case _:
                return None


def _is_this_python(path: Path) -> bool:
    # The Python of another virtual environment may be a link to the same file.
    return path.samefile(sys.executable) and path.parent.samefile(Path(sys.executable).parent)
