"""Finds the script in what torchrun is asked to run: a file, a module, or any program."""

from __future__ import annotations

import filecmp
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from importlib.machinery import PathFinder
from importlib.util import find_spec
from itertools import dropwhile
from pathlib import Path
from typing import Final

from everstep.trainer.base import variables
from everstep.trainer.config.script import Form, Script

_PYTHON: Final = re.compile(r"(.*/)?python[\d.]*")
_SHEBANG: Final = re.compile(r"""#!/bin/sh\n'''exec' (.+) "\$0" "\$@"\n|#!(.+)""")
"""pip and uv write the first form if Python's path is long or has spaces."""
_OWN_FOLDER: Final = '"$(dirname -- "$(realpath -- "$0")")"'
"""How that path begins in a relocatable environment of uv."""
_SHEBANG_BYTES: Final = 8192
WRAPPER_SECONDS: Final = 60.0


def script_of(form: Form, target: str, arguments: Sequence[str]) -> Script:
    """Return the script for the words after torchrun's options. Raises ValueError."""
    if form.is_program:
        script = _in_program(target, arguments)
    elif not form.is_module:
        script = Script(str(Path(target).absolute()), tuple(arguments), 0)
    elif path := _file_of(target):
        script = Script(path, tuple(arguments), 0, module=target)
    else:
        raise ValueError(
            f"-m {target}: There is no such module, or no package with a __main__.py. Check "
            "the working directory and PYTHONPATH."
        )
    return replace(script, numa_binding=form.numa_binding)


def _in_program(program: str, arguments: Sequence[str]) -> Script:
    """Return the script in `WRAPPER python SCRIPT`, or else the program as a whole."""
    words = (str(Path(program).absolute()) if "/" in program else program, *arguments)
    whole = Script(words[0], words[1:], 0, is_program=True)
    at = next((at for at, word in enumerate(words) if _PYTHON.fullmatch(word)), len(words))
    match [*dropwhile("-u".__eq__, words[at + 1 :])]:
        case ["-m", module, *rest] if path := _file_of(module):
            script = Script(path, tuple(rest), 0, module, words[:at])
        case [file, *rest] if Path(file).is_file():
            script = Script(str(Path(file).absolute()), tuple(rest), 0, wrapper=words[:at])
        case _:
            return whole
    # The wrapper may enter another environment. It may also work only on the compute nodes.
    prefix = python_prefix(words[: at + 1]) or python_prefix(words[at : at + 1])
    return script if prefix == os.path.realpath(sys.prefix) else whole


def as_python_file(script: Script) -> Script:
    """Return a program as a Python file if our Python would run it, and else leave it as it is."""
    path = shutil.which(script.path) if script.is_program else None
    # A program that is given another Python is a wrapper, and does not train itself.
    if path is None or any(map(_PYTHON.fullmatch, script.arguments)):
        return script
    python = _interpreter_of(Path(path))
    if not (python and _is_our_python(python)):
        return script
    return replace(script, path=str(Path(path).absolute()), is_program=False)


def _interpreter_of(program: Path) -> str | None:
    """Return the interpreter that a program's first lines name, unless they give it options."""
    try:
        with program.open("rb") as file:
            found = _SHEBANG.match(os.fsdecode(file.read(_SHEBANG_BYTES)))
        line = (found[1] or found[2]) if found else ""
        words = shlex.split(line.replace(_OWN_FOLDER, shlex.quote(str(program.resolve().parent))))
    except (PermissionError, ValueError):
        return None
    match [word for word in words if word != "-u"]:
        case [python] | ["/usr/bin/env" | "/bin/env", python] | ["/usr/bin/env", "-S", python]:
            return shutil.which(python)
    return None


def _is_our_python(python: str) -> bool:
    if python == sys.executable:
        return True
    # Versions may share a prefix, and environments may share a binary.
    is_same_binary = filecmp.cmp(python, sys.executable)
    return is_same_binary and python_prefix((python,)) == os.path.realpath(sys.prefix)


@cache
def python_prefix(command: tuple[str, ...]) -> str | None:
    """Return the environment of the Python that `command` starts, or None if it fails here."""
    asks = "import os, sys; print('prefix:', os.path.realpath(sys.prefix))"
    with suppress(OSError, subprocess.SubprocessError):
        said = subprocess.run(
            [*command, "-c", asks],
            env=os.environ | variables_for_reading(1),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=WRAPPER_SECONDS,
        ).stdout
        if found := re.search(rb"^prefix: (.*)", said, re.M):
            return os.fsdecode(found[1])
    return None


def variables_for_reading(world_size: int) -> dict[str, str]:
    """Return torchrun's variables for the only rank of a read, which has no store to connect to."""
    return variables.of_rank(
        rank=0,
        nodes=[0] * (world_size or 1),
        local_rank=0,
        address="127.0.0.1:0",
        job="read",
        restarts=0,
        most_restarts=0,
    )


def missing_program(script: Script) -> str | None:
    """Return an error if this machine lacks the program that a rank starts with."""
    program = script.command(sys.executable)[0]
    if not shutil.which(program):
        return f"--no-python {program}: This is not an executable file, and is not on PATH."
    return None


def _file_of(module: str) -> str | None:
    """Return the file that `python -m` would run, without importing the packages above it."""
    top, *below = module.split(".")
    with suppress(ImportError, ValueError):
        # An editable install may have a finder of its own.
        spec = PathFinder.find_spec(top, [str(Path.cwd()), *sys.path]) or find_spec(top)
        for name in below:
            spec = spec and PathFinder.find_spec(name, [*(spec.submodule_search_locations or ())])
        if spec and spec.submodule_search_locations:
            spec = PathFinder.find_spec("__main__", [*spec.submodule_search_locations])
        if spec and spec.has_location:
            return spec.origin
    return None
