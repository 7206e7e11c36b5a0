"""Tells from Python's audit events which files a script is about to change."""

from __future__ import annotations

import os
from typing import Any, Final

WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT
"""The flags with which opening a file may change it."""
_POSITIONS: Final = {
    **dict.fromkeys(("open", "os.truncate", "os.remove"), (0,)),
    **dict.fromkeys(("os.mkdir", "os.rmdir", "shutil.rmtree"), (0,)),
    **dict.fromkeys(("os.link", "os.symlink"), (1,)),
    "os.rename": (0, 1),
}


def changed_paths(event: str, arguments: tuple[Any, ...]) -> list[Any]:
    """Return the paths or descriptors of the files that an audit event changes."""
    if event not in _POSITIONS or (event == "open" and not arguments[2] & WRITING):
        return []
    if event in ("os.remove", "os.rmdir") and arguments[1] != -1:
        # The path is relative to an open directory, as in `rmtree`, which has its own event.
        return []
    return [arguments[position] for position in _POSITIONS[event]]
