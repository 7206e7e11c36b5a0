"""A run's directory that is renamed while the job runs stays its one place.

All processes of the job know it by its path, and make it anew where it is gone. So the leader keeps
it open, and before it writes, looks where it is now: a link takes the old path, and what was put
there meanwhile moves over, beside any file of the same name.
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
from everstep.elastic.run_files.run_dir import JOURNAL, LOCK

_log = logging.getLogger(__name__)


class FollowedDir:
    """The directory that is at `path` when it is first written to."""

    def __init__(self, path: Path) -> None:
        self._path = path.resolve()
        self._handle: Path | None = None

    def open_file(self, file: Path) -> io.RawIOBase:
        """`elastic.run_files.lines.open_file`, for a file of the directory."""
        if self._handle is not None:
            with suppress(OSError):  # It was removed, or is another mount by now.
                if (now := self._handle.readlink()).samefile(self._handle):
                    self._lead_to(now)
                    return open_file(self._handle / file.name)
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
        """Make the path lead to where the directory is `now`, unless another run has taken it."""
        path = self._path
        if now == path or (path / JOURNAL).exists() or (path / LOCK).exists():
            return
        with suppress(OSError):  # It is tried again with the next line.
            path.parent.mkdir(parents=True, exist_ok=True)
            stray = now / f".{uuid4().hex}"
            if path.is_symlink():
                path.unlink()
            elif path.exists():
                path.rename(stray)
            try:
                path.symlink_to(now)
            finally:
                for file in [each for each in stray.rglob("*") if each.is_file()]:
                    target = now / file.relative_to(stray)
                    is_kept = target.exists() and target.suffix != SUFFIX
                    os.renames(file, f"{target}{stray.name}" if is_kept else target)
            _log.warning("%s was moved to %s; a link leads there, which the job needs", path, now)
