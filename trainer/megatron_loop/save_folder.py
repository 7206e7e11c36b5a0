"""Keeps the --save directory loadable, and free of partial checkpoints, when a save fails."""

from __future__ import annotations

import io
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from everstep.elastic.checkpoint.megatron_tracker import (
    METADATA,
    TRACKER,
    TRAIN_STATE,
    folder_of,
    tracked_iteration,
)
from everstep.elastic.run_files.lines import replace_file


class _Replacement(io.BytesIO):
    """A file's new content, which replaces the old one atomically when it is closed."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def close(self) -> None:
        if not self.closed:
            content = self.getvalue()
            super().close()
            # It is empty if the source of a copy could not be read.
            if content:
                replace_file(self._path, content)


@contextmanager
def atomic_trackers() -> Iterator[None]:
    """Replace the files that name the newest checkpoint atomically, within the `with` block.

    Megatron truncates them first, so a failed write would leave no checkpoint that it can find.
    """
    plain_open = open

    def open_file(file: Any, mode: str = "r", *more: Any, **named: Any) -> Any:
        is_rewritten = mode in ("w", "wb") and isinstance(file, str | Path)
        if not is_rewritten or Path(file).name not in (TRACKER, TRAIN_STATE):
            return plain_open(file, mode, *more, **named)
        content = _Replacement(Path(file).resolve())
        return content if mode == "wb" else io.TextIOWrapper(content, "utf-8")

    with patch("builtins.open", open_file):
        yield


class SaveFolder:
    """The checkpoint directories in `location`. No method raises OSError."""

    def __init__(self, location: str) -> None:
        self._location = location
        self._new: set[int] = set()
        """The steps whose directory held no checkpoint when their latest save began."""
        self._partial: set[int] = set()

    def save_begins(self, step: int) -> None:
        """Prepare for a save, and remove what could not be removed while storage was away."""
        self._remove_partial()
        self._partial.discard(step)
        self._new.discard(step)
        with suppress(OSError):
            folder = self._folder(step)
            names = {path.name for path in folder.iterdir()} if folder.exists() else set()
            if not any(name == METADATA or name.startswith("mp_rank_") for name in names):
                self._new.add(step)

    def save_failed(self, step: int) -> None:
        """Remove the files of a save, once no rank writes them any more."""
        self._partial |= self._new & {step}
        self._remove_partial()

    def size(self, step: int) -> int:
        """Return the bytes in the checkpoint of `step`, as far as they can be counted."""
        size = 0
        with suppress(OSError):
            for folder, _, names in os.walk(self._folder(step)):
                size += sum(Path(folder, name).stat().st_size for name in names)
        return size

    def _remove_partial(self) -> None:
        for step in sorted(self._partial):
            with suppress(OSError):
                # A save can fail after Megatron has named it, and deleted the one before.
                if tracked_iteration(self._location) != step + 1 and self._folder(step).exists():
                    shutil.rmtree(self._folder(step))
                self._partial.remove(step)

    def _folder(self, step: int) -> Path:
        return folder_of(self._location, step + 1)
