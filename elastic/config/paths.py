"""Paths as people write them in settings."""

from __future__ import annotations

import os.path
from pathlib import Path


def located(path: str | Path, folder: Path = Path()) -> Path:
    """Where `path` is, seen from `folder`; ~ is the home directory on this host.

    What exists below a folder that is named ~ stays there: it may be the state of a run.
    """
    # Path.expanduser raises for a name such as ~old, which is no user's.
    home = os.path.expanduser(path)  # noqa: PTH111
    return folder / (path if home == str(path) or os.path.lexists(folder / path) else home)
