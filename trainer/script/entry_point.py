"""Finds the package that a command runs, which is the user's code even if pip has installed it."""

from __future__ import annotations

import re
from typing import Final

from everstep.trainer.script import code_archive

_CALLS_ENTRY_POINT: Final = re.compile(
    rb"^from (\w+)[\w.]* import (\w+)\s+if __name__ == .*\bsys\.exit\(\2[\w.]*\(\)\)\s*\Z",
    re.MULTILINE | re.DOTALL,
)
"""The end of the file that pip or uv writes for a console script."""


def own_package(module: str | None) -> str | None:
    """Return the top-level package of the `module` after -m, or of the job's console script."""
    if module:
        return module.partition(".")[0]
    code = code_archive.current()
    found = _CALLS_ENTRY_POINT.search(code.files.get(code.entry, b"")) if code else None
    return found[1].decode() if found else None
