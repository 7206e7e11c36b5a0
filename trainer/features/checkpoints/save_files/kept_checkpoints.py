"""Keeps the `SaveRecord` in --save, and removes partial and outdated extra checkpoints by it.

Only rank 0 does this. The record outlasts the job, so a later start finishes what this one began.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from everstep.elastic.checkpoint.megatron_tracker import (
    complete_iterations,
    folder_of,
    iterations,
    latest_iteration,
    point_tracker_at,
    replace_tracker,
    tracked_iteration,
)
from everstep.elastic.checkpoint.paths import path_of, remove_tree
from everstep.elastic.checkpoint.skipped import NON_PERSISTENT, SKIPPED, move_into
from everstep.elastic.run_files.output import say
from everstep.trainer.features.checkpoints.save_files.save_record import SaveRecord
from everstep.trainer.model.megatron_checkpoints import looks_whole, stored_at

RECORD: Final = "everstep/saves.json"


class KeptCheckpoints:
    """The checkpoints in `location`, by iteration. The job has resumed from that of `loaded`.

    Any thread may call the methods, and none raises OSError. Nothing on disk is changed if `check`
    raises, as `SaveWriter.check` does on a dropped node.
    """

    def __init__(self, location: str, loaded: int, check: Callable[[], None]) -> None:
        self._check = check
        self._location = location
        self._loaded = loaded
        self._record = SaveRecord()
        self._lock = threading.Lock()
        self._stored: bytes | None = None
        """The record as it is on disk, or None until that could be read."""
        self._written: set[int] = set()
        """The checkpoints that this plan has completed, even if it could not write the tracker."""
        self._busy: set[int] = set()
        """The directories that Megatron is writing or deleting under this plan."""
        self._had_one = False
        """Whether the tracker named a checkpoint when the latest save began."""

    def was_interrupted(self, iteration: int) -> bool:
        """Return whether an earlier plan was writing or deleting this directory when it ended."""
        with self._editing() as record:
            return iteration in record.interrupted

    def is_busy(self, iteration: int) -> bool:
        """Return whether this plan's ranks may still be writing or deleting a directory."""
        return iteration in self._busy

    def save_begins(self, iteration: int, unsaved: Collection[int], *, is_extra: bool) -> None:
        """Record a save. `unsaved` has the script's saves that are not known to be complete."""
        with self._editing() as record:
            self._busy.add(iteration)
            self._written.discard(iteration)
            unsaved = set(unsaved) - self._written
            with suppress(OSError):
                tracked = tracked_iteration(self._location) or 0
                self._had_one = tracked > 0
                # A save may have ended between the snapshot that lists it and the failure.
                unsaved = [it for it in unsaved if it >= tracked and not self._is_whole(it)]
                exists = stored_at(folder_of(self._location, iteration)).is_complete
                if exists:
                    is_extra = is_extra and iteration in record.extra
                else:
                    record.forget(iteration)
                # Any other checkpoint in this directory may be another run's.
                if not exists or iteration == tracked:
                    record.unfinished.add(iteration)
            record.begin(iteration, unsaved, is_extra=is_extra)
        self.remove_partial()

    def save_completed(self, iteration: int) -> list[int]:
        """Record a complete checkpoint, and return the saves that it replaces."""
        with self._editing() as record:
            self._busy.discard(iteration)
            self._written.add(iteration)
            record.unfinished.discard(iteration)
            return record.complete(iteration)

    def is_newest_and_complete(self, iteration: int) -> bool:
        """Return whether the tracker names `iteration`, and its save is known to have ended."""
        with self._editing() as record, suppress(OSError):
            has_ended = self._stored is not None and iteration not in record.unfinished
            is_named = tracked_iteration(self._location) == iteration
            return has_ended and is_named and self._is_whole(iteration)
        return False

    def has_replaced_all(self, iteration: int) -> bool:
        """Return whether the latest save, of `iteration`, has deleted all checkpoints before it."""
        with suppress(OSError):
            return self._had_one and all(each >= iteration for each in iterations(self._location))
        return False

    def save_failed(self, iteration: int) -> None:
        """Record that no rank writes to a directory any more."""
        with self._lock:
            self._busy.discard(iteration)

    def displace(self, tracked: int, saved: int, retain_interval: int | None) -> int:
        """Return the checkpoint that --save-retain-interval may delete after a save, or 0."""
        with self._editing() as record:
            displaced = record.displace(tracked, saved)
            if self._stored is None or record.is_permanent(displaced, retain_interval):
                return 0
            return displaced

    def keep_for_now(self, iteration: int) -> None:
        """Leave a displaced checkpoint for `remove_extra` to delete, after a later save."""
        with self._editing() as record:
            record.extra.add(iteration)

    def keep_extra(self, up_to: int) -> None:
        """Keep the extra checkpoints up to an iteration for good."""
        with self._editing() as record:
            record.extra = {each for each in record.extra if each > up_to}

    def most_recent(self, count: int, newest: int) -> int:
        """Return how many directories up to `newest` hold `count` of the script's checkpoints."""
        self.save_completed(newest)
        try:
            found = [each for each in iterations(self._location) if each <= newest]
            self._check()
        except OSError:
            return sys.maxsize
        with self._editing() as record:
            older = record.beyond_most_recent(found, count) if self._stored else []
        self.deletion_begins(older)
        return max(count, len(found) - len(older))

    def deletion_begins(self, deleted: Collection[int]) -> None:
        """Record that Megatron deletes checkpoints, which a failure may cut short."""
        with self._editing() as record:
            self._busy.update(deleted)
            record.unfinished.update(deleted)

    def remove_extra(self, before: int, spared: int | None, retain_interval: int | None) -> None:
        """Remove the extra checkpoints that the one of iteration `before` has made needless."""
        with self._editing() as record:
            record.extra -= {spared}
            older = (each for each in record.extra - self._busy if each < before)
            outdated = [each for each in older if not record.is_permanent(each, retain_interval)]
        for iteration in outdated:
            with suppress(OSError):
                self._remove(iteration, remove_tree)

    def remove_partial(self) -> None:
        """Remove what interrupted saves and deletions have left."""
        with self._editing() as record:
            doubtful = sorted(record.unfinished - self._busy)
        for iteration in doubtful:
            with suppress(OSError):
                if self._is_whole(iteration):
                    with self._editing() as record:
                        record.unfinished.discard(iteration)
                elif iteration != latest_iteration(self._location):
                    self._remove(iteration, self._clear_away)

    def non_persistent_begins(self, iteration: int) -> None:
        """Record a save in a directory that other jobs may use too."""
        with self._editing() as record:
            record.non_persistent.add(iteration)

    def remove_partial_non_persistent(self, location: str, spared: int | None) -> None:
        """Remove the run's partial non-persistent checkpoints, while it writes none but `spared`.

        Megatron keeps the newest directories there, and would delete a checkpoint in their favor.
        """
        with self._editing() as record, suppress(OSError):
            own = set(iterations(location))
            if path_of(location) != path_of(self._location, NON_PERSISTENT):
                own &= record.non_persistent
            for iteration in own - {spared, latest_iteration(location)}:
                folder = folder_of(location, iteration)
                if not stored_at(folder).is_complete:
                    self._check()
                    remove_tree(folder)
                    _say_removed(folder)
            record.non_persistent &= {spared}

    def _clear_away(self, folder: Path) -> None:
        if stored_at(folder).format and looks_whole(folder):
            # It may lack a file, but torchrun may also have completed it since.
            moved = move_into(folder, path_of(self._location, SKIPPED))
            say(f"A save that may not have finished is in {moved}.", err=True)
        else:
            remove_tree(folder)
            _say_removed(folder)

    def _is_whole(self, iteration: int) -> bool:
        # A save writes the tracker last. Before that, any file may still be missing.
        is_named = iteration <= max(latest_iteration(self._location) or 0, self._loaded)
        folder = folder_of(self._location, iteration)
        return is_named and stored_at(folder).is_complete and looks_whole(folder)

    def _remove(self, iteration: int, remove: Callable[[Path], None]) -> None:
        folder = folder_of(self._location, iteration)
        # As for Megatron, a link is the user's way to protect a checkpoint.
        if folder.exists() and not folder.is_symlink() and iteration not in self._busy:
            self._check()
            remove(folder)
        with self._editing() as record:
            if iteration not in self._busy:
                record.forget(iteration)

    @contextmanager
    def _editing(self) -> Iterator[SaveRecord]:
        """Yield the record, and store it. While storage fails, changes wait for the next call."""
        path = path_of(self._location, RECORD)
        with self._lock:
            if self._stored is None:
                with suppress(OSError):
                    self._read(path)
            yield self._record
            content = msgspec.json.encode(self._record)
            if self._stored not in (None, content):
                with suppress(OSError):
                    path.parent.mkdir(parents=True, exist_ok=True)
                    replace_tracker(path, content, self._check)
                    self._stored = content

    def _read(self, path: Path) -> None:
        record = self._record
        stored = SaveRecord()
        with suppress(FileNotFoundError, msgspec.DecodeError):
            stored = msgspec.json.decode(path.read_bytes(), type=SaveRecord)
        stored.interrupted |= stored.unfinished
        self._stored = msgspec.json.encode(stored)
        record.interrupted |= stored.interrupted
        record.substitutes = stored.substitutes | record.substitutes
        record.extra |= stored.extra - self._busy
        record.unfinished |= stored.unfinished
        record.non_persistent |= stored.non_persistent
        record.before_extra = record.before_extra or stored.before_extra


def remove_repeated_non_persistent(
    location: str, iteration: int, check: Callable[[], None]
) -> bool:
    """Remove the non-persistent checkpoint that a repeated step is about to save again.

    Megatron would otherwise delete the one before it, and then overwrite the only one left.
    Returns whether there was one.
    """
    with suppress(OSError):
        if tracked_iteration(location) == iteration:
            earlier = [each for each in complete_iterations(location) if each < iteration]
            check()
            point_tracker_at(location, max(earlier, default=None), check)
            remove_tree(folder_of(location, iteration))
            return True
    return False


def _say_removed(folder: Path) -> None:
    say(f"Removed {folder}, which a failure had left incomplete.", err=True)
