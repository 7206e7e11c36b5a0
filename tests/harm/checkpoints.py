"""Follows the checkpoints and trackers in one folder while a job changes them.

A look that comes late may miss a harm, but must never invent one. So looks only collect data, and
these are judged at the end, when the journal has caught up.
"""

import io
import os
import re
import zipfile
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.harm.files import files_in, version

TRACKERS = "latest_train_state.pt", "latest_checkpointed_iteration.txt"
"""Megatron prefers the first."""
BEFORE_THE_TRACKER = re.compile(
    r".*\.distcp|\.metadata|metadata\.json|(common|train_state)\.pt"
    r"|mp_rank_\w+/(model_optim_rng|distrib_optim)\.pt"
)
"""The files that are finished once a tracker names them. A script may still be writing others."""


def read_tracker(path):
    """Return its iteration, 0 if it is missing, or None if it is torn, as during a write."""
    try:
        content = path.read_bytes()
        if path.suffix == ".txt":
            return 0 if content.strip() == b"release" else int(content)
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            (step,) = (name for name in archive.namelist() if name.endswith("/data/0"))
            return int.from_bytes(archive.read(step), "little")
    except (FileNotFoundError, NotADirectoryError):
        return 0
    except (ValueError, zipfile.BadZipFile):
        return None


class Reading(NamedTuple):
    """A tracker's iteration, and a position in the journal from before it was written."""

    iteration: int
    since: int


class Checkpoint:
    """A directory that is held open, and so is followed when it moves or its name is used again."""

    def __init__(self, path, since, *, is_at_rest):
        self.path = path
        self.iteration = int(path.name.removeprefix("iter_"))
        self.since = since
        self.descriptor = os.open(path, os.O_DIRECTORY)
        self._link = Path(f"/proc/self/fd/{self.descriptor}")
        names = [str(each.relative_to(self._link)) for each in files_in(self._link)]
        finished = names if is_at_rest else filter(BEFORE_THE_TRACKER.fullmatch, names)
        self.files = {name: version(name, self.descriptor) for name in finished}
        self.overwritten = set()
        self.deleted = set()
        self.newest_at_deletion = None

    @property
    def is_in_place(self):
        with suppress(FileNotFoundError):
            return self.path.samefile(self._link)
        return False

    @property
    def has_moved(self):
        return Path(str(self._link.readlink()).removesuffix(" (deleted)")) != self.path.resolve()

    def compare(self):
        for name in self.files.keys() - self.deleted:
            found = version(name, self.descriptor)
            if found is None:
                self.deleted.add(name)
            elif found != self.files[name]:
                self.overwritten.add(name)


class SaveFolder:
    """Make it before the job starts. Megatron is free to delete non-persistent checkpoints."""

    def __init__(self, path, journal, *, is_persistent=True):
        self._path = path
        self._journal = journal
        self._is_persistent = is_persistent
        self._trackers = [path / name for name in TRACKERS]
        self._readings = {}
        self._moves_back = []
        self._checkpoints = []
        self._last_versions = None
        self._since = journal.position()
        self._read_trackers()
        # The user may have set the tracker back, which leaves the newer checkpoints complete.
        self._add_complete(journal.checkpoints(), is_at_rest=True)

    def close(self):
        for each in self._checkpoints:
            os.close(each.descriptor)

    def look(self):
        """This costs four calls of stat, unless a save has begun or ended."""
        position = self._journal.position()
        versions = [version(each) for each in (self._path, *self._trackers)]
        if versions != self._last_versions:
            self._last_versions = versions
            self._read_trackers()
            self._compare()
            if not self._add_complete():
                return
        self._since = position

    def harms(self, flags):
        """Yield each harmed path with what has happened to it, once the job has ended."""
        self._read_trackers()
        self._compare()
        self._add_complete()
        goes_back = partial(
            self._journal.goes_back, may_start_over=flags.may_start_over, upcycles=flags.upcycles
        )
        for tracker, old, new in self._moves_back:
            # A recovery repeats the non-persistent save of the very iteration that it returns to.
            before = old.iteration if self._is_persistent else old.iteration + 1
            if not goes_back(before, old.since):
                yield tracker, f"went back from {old.iteration} to {new} without a rollback"
        for tracker, last in self._readings.items():
            if last.iteration and read_tracker(tracker) is None:
                yield tracker, f"named iteration {last.iteration}, and was left unreadable"
        saved = {each.iteration: [] for each in self._checkpoints} | self._journal.checkpoints()
        for each in self._checkpoints:
            if harm := self._harm_to(each, flags.let_go(each.iteration, saved), goes_back):
                yield each.path, harm

    def _harm_to(self, it, may_go, goes_back):
        if it.overwritten:
            return f"was overwritten after it was complete: {sorted(it.overwritten)}"
        if it.has_moved and not goes_back(it.iteration, it.since):
            return "was moved away without a rollback"
        if it.has_moved and it.deleted:
            return "was deleted after it was set aside"
        if it.deleted and self._is_persistent:
            if not may_go:
                return f"lost files that retention keeps: {sorted(it.deleted)}"
            if it.newest_at_deletion <= it.iteration:
                return "was deleted before a newer checkpoint was complete"
        return None

    def _read_trackers(self):
        for tracker in self._trackers:
            new = read_tracker(tracker)
            old = self._readings.get(tracker, Reading(0, 0))
            if new not in (None, old.iteration):
                self._readings[tracker] = Reading(new, self._since)
                if new < old.iteration:
                    self._moves_back.append((tracker, old, new))

    def _tracked(self):
        readings = filter(None, map(self._readings.get, self._trackers))
        return next((each.iteration for each in readings if each.iteration), 0)

    def _compare(self):
        for each in self._checkpoints:
            each.compare()
            if each.deleted and each.newest_at_deletion is None:
                # The save that allows the deletion may have ended since the last reading, and a
                # rollback may even have followed it.
                self._read_trackers()
                saved = self._journal.checkpoints(each.since)
                each.newest_at_deletion = max([self._tracked(), *saved])

    def _add_complete(self, journaled=(), *, is_at_rest=False):
        """Return False, and add none, if a tracker has changed meanwhile."""
        versions = [*map(version, self._trackers)]
        self._read_trackers()
        known = {each.path for each in self._checkpoints if each.is_in_place}
        found = []
        for path in {*self._path.glob("iter_" + "[0-9]" * 7)} - known:
            with suppress(FileNotFoundError, NotADirectoryError):
                found.append(Checkpoint(path, self._since, is_at_rest=is_at_rest))
        is_steady = versions == [*map(version, self._trackers)]
        for each in found:
            if is_steady and self._is_complete(each, journaled):
                self._checkpoints.append(each)
            else:
                os.close(each.descriptor)
        return is_steady

    def _is_complete(self, checkpoint, journaled):
        names = {Path(name).name for name in checkpoint.files}
        if checkpoint.iteration == self._tracked() or checkpoint.iteration in journaled:
            return bool(names & {".metadata", "model_optim_rng.pt"})
        # The tracker also passes over the remains of failed saves.
        return checkpoint.iteration < self._tracked() and names >= {".metadata", "metadata.json"}
