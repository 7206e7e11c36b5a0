"""Who may read a set of files, so that a copy of them is readable to nobody else."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple


class Readers(NamedTuple):
    """The users besides this one who may read some files for certain. By default, nobody."""

    everyone: bool = False
    group: int | None = None

    def create(self, path: Path) -> None:
        """Create an empty file for at most these readers, within the umask. Raises OSError."""
        path.touch(0o666 if self.everyone else 0o640, exist_ok=False)
        if not self.everyone and (path.stat().st_gid != self.group or _has_acl(path)):
            # A chmod would not shut out somebody who has opened the file already.
            path.unlink()
            path.touch(0o600, exist_ok=False)


def readers_of(paths: Iterable[str]) -> Readers:
    """Return who may read all of these files, and enter the directories that lead to them."""
    # Thousands of files share a few directories, and each look may be a request to a file server.
    real = cache(os.path.realpath)
    files = {
        Path(real(path)) if os.path.islink(path) else Path(real(path.parent), path.name)  # noqa: PTH114
        for path in map(Path, paths)
    }
    parents = {file.parent for file in files}
    folders = parents.union(*(parent.parents for parent in parents))
    groups = set()
    for path in files | folders:
        try:
            found = path.stat()
        except OSError:
            return Readers()
        allowed = found.st_mode & (0o044 if path in files else 0o011)
        if not allowed & stat.S_IRWXG or _has_acl(path):
            return Readers()
        if not allowed & stat.S_IRWXO:
            groups.add(found.st_gid)
    return Readers(group=groups.pop()) if len(groups) == 1 else Readers(everyone=not groups)


def _has_acl(path: Path) -> bool:
    """Return whether a file has an ACL, with which its mode no longer says who may read it."""
    with suppress(OSError):
        return "system.posix_acl_access" in os.listxattr(path)
    return False
