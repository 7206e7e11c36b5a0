"""Support for renaming a run directory while its job is running.

All processes of the job know the directory by its path, and recreate it if it is gone. The leader
therefore keeps the directory open, and checks its location before each write. After a rename, a
symbolic link replaces the old path. Files that were written there meanwhile move to the new
location, next to any file of the same name.
"""

from __future__ import annotations

import io
import logging
import os
import weakref
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from everstep.elastic.checkpoint.owner import SUFFIX
from everstep.elastic.run_files.lines import open_file
from everstep.elastic.run_files.polling import KeptOpen
from everstep.elastic.run_files.run_dir import JOURNAL, LOCK, STEPS

_log = logging.getLogger(__name__)


class FollowedDir:
    """A handle to a run directory that keeps working if the directory is renamed.

    The directory must still be at `path` when the first file is written.
    """

    def __init__(self, path: Path) -> None:
        self._path = path.resolve()
        self._handle: Path | None = None
        self._steps = KeptOpen(open_file)

    def open_file(self, file: Path) -> io.RawIOBase:
        """Open a file of the directory, as `elastic.run_files.lines.open_file` does."""
        if self._handle is not None:
            with suppress(OSError):  # The directory was removed or remounted.
                if (now := self._handle.readlink()).samefile(self._handle):
                    self._lead_to(now)
                    opener = self._steps.open if file.name == STEPS else open_file
                    return opener(self._handle / file.name)
            self._close()
        self._handle = None
        self._path.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(self._path, os.O_PATH)
        self._close: weakref.finalize[[int], FollowedDir] = weakref.finalize(
            self, os.close, descriptor
        )
        self._handle = Path(f"/proc/self/fd/{descriptor}")
        return open_file(file)

    def _lead_to(self, now: Path) -> None:
        """Replace the run directory's old path with a symbolic link to its new location, `now`.

        Does nothing if another run or a user's link uses the old path.
        """
        path = self._path
        if now == path or (path / JOURNAL).exists() or (path / LOCK).exists():
            return
        if path.is_symlink() and path.exists():
            # A link of ours leads to the run, or nowhere after a second rename.
            return
        with suppress(OSError):  # The next line retries.
            path.parent.mkdir(parents=True, exist_ok=True)
            stray = now / f".{uuid4().hex}"
            if path.is_symlink():
                path.unlink()
            elif path.exists():
                path.rename(stray)
            try:
                path.symlink_to(now)
            finally:
                for file in [child for child in stray.rglob("*") if child.is_file()]:
                    target = now / file.relative_to(stray)
                    is_kept = target.exists() and target.suffix != SUFFIX
                    os.renames(file, f"{target}{stray.name}" if is_kept else target)
            _log.warning(
                "%s was moved to %s. A link now replaces the old path, and the job needs "
                "that link.",
                path,
                now,
            )
