"""Keeps the --save directory loadable, and free of partial checkpoints, when a save fails."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any
from unittest.mock import patch

from everstep.elastic.checkpoint.last_load import read_last_load
from everstep.elastic.checkpoint.megatron_tracker import (
    METADATA,
    TRACKER,
    TRAIN_STATE,
    folder_of,
    point_tracker_at,
    replace_tracker,
    tracked_iteration,
)
from everstep.elastic.checkpoint.paths import path_of, remove_tree
from everstep.elastic.checkpoint.storage_client import before_opens
from everstep.trainer.model.megatron_checkpoints import looks_whole, stored_at

# What a save that raised has left: a checkpoint, one that the tracker does not name, or none.
SAVED = "saved"
UNTRACKED = "untracked"
LOST = "lost"


class TrackerWriteError(OSError):
    """Raised when a save fails at the tracker, which it writes after the files of all ranks."""


class _Replacement(io.BytesIO):
    """A file's new content, which replaces the old one atomically when it is closed."""

    def __init__(self, path: Path, check: Callable[[], None]) -> None:
        self._path = path
        self._check = check

    def close(self) -> None:
        if not self.closed:
            content = self.getvalue()
            super().close()
            # It is empty if the source of a copy could not be read.
            if content:
                try:
                    replace_tracker(self._path, content, self._check)
                except OSError as error:
                    raise TrackerWriteError(error.errno, error.strerror, str(self._path)) from error


@contextmanager
def atomic_trackers(
    displaced: Callable[[int], int] | None = None, check: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Replace the files that name the newest checkpoint atomically, within the `with` block.

    Megatron truncates them first, so a failed write would leave no checkpoint that it can find.
    Its retention deletes the iteration that it reads there, so it reads what `displaced` returns
    for the tracked one, which is 0 to delete nothing. No tracker changes if `check` raises.
    """
    plain_open = open

    def open_tracker(file: Any, mode: str) -> IO[Any] | None:
        name = Path(file).name if isinstance(file, str | Path) else ""
        if displaced and (name, mode) == (TRACKER, "r"):
            text = path_of(file).read_text(encoding="utf-8")
            return io.StringIO(str(displaced(int(text))) if text.strip().isdecimal() else text)
        if mode not in ("w", "wb") or name not in (TRACKER, TRAIN_STATE):
            return None
        content = _Replacement(path_of(file).resolve(), check)
        return content if mode == "wb" else io.TextIOWrapper(content, "utf-8")

    def open_file(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        return open_tracker(file, mode) or plain_open(file, mode, *args, **kwargs)

    with patch("builtins.open", open_file), before_opens(open_tracker):
        yield


class SaveFolder:
    """The checkpoint directories in `location`. No method raises OSError.

    Nothing is changed if `check` raises, as `SaveWriter.check` does on a dropped node.
    """

    def __init__(self, location: str, check: Callable[[], None] = lambda: None) -> None:
        self._check = check
        self._location = location
        self._new: set[int] = set()
        """The steps whose directory held no checkpoint when their latest save began."""
        self._partial: set[int] = set()
        self._trackers: dict[int, object] = {}
        """The version of the tracker files when the latest save of each step began."""

    def save_begins(self, step: int) -> None:
        """Prepare for a save, and remove what could not be removed while storage was away."""
        self._remove_partial()
        self._partial.discard(step)
        self._new.discard(step)
        with suppress(OSError):
            self._trackers[step] = self._tracker_version()
            folder = self._folder(step)
            names = {path.name for path in folder.iterdir()} if folder.exists() else set()
            if not any(name == METADATA or name.startswith("mp_rank_") for name in names):
                self._new.add(step)

    def outcome(self, step: int, problem: str | None) -> str:
        """Return what is left of a save that raised on some rank. `problem` is rank 0's error."""
        is_untracked = (problem or "").startswith(TrackerWriteError.__name__)
        try:
            if is_untracked:
                return UNTRACKED if looks_whole(self._folder(step)) else LOST
            # The tracker may have named this iteration before the save began to overwrite it.
            is_rewritten = self._tracker_version() != self._trackers.get(step)
            is_named = is_rewritten and tracked_iteration(self._location) == step + 1
            return SAVED if is_named and looks_whole(self._folder(step)) else LOST
        except OSError:
            return UNTRACKED if is_untracked else LOST

    def track(self, step: int) -> bool:
        """Point the tracker at the checkpoint of `step`, and return whether that succeeded."""
        with suppress(OSError):
            if looks_whole(self._folder(step)):
                point_tracker_at(self._location, step + 1, self._check)
                return True
        return False

    def adopt(self, step: int, *, has_base: bool = False) -> bool:
        """Return whether the tracker names a whole checkpoint of `step`, so that no save is due.

        If the folder `has_base` weights for fine-tuning, only a tracker that has moved counts.
        """
        with suppress(OSError):
            if has_base:
                last = read_last_load(self._location)
                if last is None or last.tracked == step + 1:
                    return False
            is_named = tracked_iteration(self._location) == step + 1
            if is_named and stored_at(self._folder(step)).is_complete:
                # The failure may have come between the two tracker files.
                return self.track(step) or looks_whole(self._folder(step))
        return False

    def save_failed(self, step: int) -> None:
        """Remove the files of a save, once no rank writes them any more."""
        self._partial |= self._new & {step}
        self._remove_partial()

    def size(self, step: int) -> int:
        """Return the bytes in the checkpoint of `step`, as far as they can be counted."""
        size = 0
        with suppress(OSError):
            for path in self._folder(step).rglob("*"):
                size += 0 if path.is_dir() else path.stat().st_size
        return size

    def _remove_partial(self) -> None:
        for step in sorted(self._partial):
            with suppress(OSError):
                # A save can fail after Megatron has named it, and deleted the one before.
                if tracked_iteration(self._location) != step + 1 and self._folder(step).exists():
                    self._check()
                    remove_tree(self._folder(step))
                self._partial.remove(step)

    def _tracker_version(self) -> object:
        paths = (path_of(self._location, name) for name in (TRACKER, TRAIN_STATE))
        found = (path.stat() for path in paths if path.exists())
        return [(each.st_ino, each.st_mtime_ns) for each in found]

    def _folder(self, step: int) -> Path:
        return folder_of(self._location, step + 1)
