"""Keeps the programs that a script starts while it is being read from changing any files.

They cannot share the script's private files, so the kernel denies their writes instead.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from everstep.elastic.linux import landlock

_started: list[subprocess.Popen[Any]] = []


def install(scratch: Path, is_exempt: Callable[[], bool]) -> None:
    """Let programs write only to `scratch`, their TMPDIR, if the kernel can enforce that."""
    if not landlock.version():
        return
    plain = subprocess.Popen.__init__
    rules = landlock.ruleset([scratch])

    def start(program: subprocess.Popen[Any], *args: Any, **kwargs: Any) -> None:
        if is_exempt():
            plain(program, *args, **kwargs)
            return
        kwargs["preexec_fn"] = partial(_prepare, rules, kwargs.get("preexec_fn"))
        kwargs["env"] = {**(kwargs.get("env") or os.environ), "TMPDIR": str(scratch)}
        plain(program, *args, **kwargs)
        _started.append(program)

    def system(command: Any) -> int:
        code = subprocess.call(command, shell=True)
        return code << 8 if code > 0 else -code

    subprocess.Popen.__init__ = start  # type: ignore[method-assign, assignment]
    os.system = system


def _prepare(rules: int, scripts_own: Callable[[], object] | None) -> None:
    landlock.restrict(rules)
    if scripts_own is not None:
        scripts_own()


def has_any_failed() -> bool:
    """Return whether a program has failed, perhaps only because it could not write."""
    return any(program.poll() for program in _started)
