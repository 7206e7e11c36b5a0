"""Resolves the paths that users write in settings."""

from __future__ import annotations

import os.path
from pathlib import Path


def located(path: str | Path, folder: Path = Path()) -> Path:
    """Resolve `path` against `folder`, and expand ~ to the home directory on this host.

    A path that exists under a directory literally named ~ is not expanded, because it may hold the
    state of a run.
    """
    # Path.expanduser raises for a name such as ~old if there is no such user.
    home = os.path.expanduser(path)  # noqa: PTH111
    return folder / (path if home == str(path) or os.path.lexists(folder / path) else home)
