"""Finds the files that a script saves with Megatron's checkpoints, whatever code writes them.

Linux does not tell an ordinary process who has written a file. So the ranks report what they were
seen to write (`file_writes`), and listings of --save show what native code or a child has written
at the same moments. Each rank may have its own file, so files go by patterns such as
``ema/iter_0000020/rank_*.pt``.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import StrEnum
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from everstep.elastic.checkpoint.megatron_tracker import folder_of
from everstep.elastic.checkpoint.paths import path_of, scan
from everstep.trainer.features.snapshots.added_state.harmless_files import HarmlessFiles

MAX_FILES: Final = 500
"""A folder beside the checkpoints that has more, such as a data set, is not searched again."""
SLACK_SECONDS: Final = 2.0
MIN_BYTES_PER_SECOND: Final = 10e6
"""These two bound the time from the end of a save to the end of a file that came with it."""
_ITERATION: Final = re.compile(r"(?:iter(?:ation)?|step)[_=-]?(\d+)")
_EXPORT: Final = re.compile(r"(?<![a-z])(hf|huggingface|exports?)(?![a-z])")
_TENSORS: Final = (".pt", ".pth", ".pkl", ".npy", ".npz", ".bin", ".safetensors", ".ckpt")


class Moment(StrEnum):
    """When a file was written, within an iteration that saves."""

    IN_CALL = "in"
    """Within `save_checkpoint_and_time`, which everstep also calls for an extra checkpoint."""
    BESIDE_CALL = "beside"
    UNRELATED = "unrelated"
    """As a log, a copy or the result of an evaluation."""


class Version(NamedTuple):
    """What changes when a file is written."""

    inode: int
    size: int
    modified: float
    owner: int


Listing = dict[Path, Version]


def pattern_of(path: Path, save: Path, iteration: int) -> str:
    """Return a file's path from `save`, with a star for each number but the iteration."""
    name = os.path.relpath(path, save).encode(errors="replace").decode()
    return re.sub(r"\d+", lambda it: it[0] if int(it[0]) == iteration else "*", name)


def is_outside(pattern: str) -> bool:
    """Return whether a pattern's files are not in --save, so that no listing shows them."""
    return pattern.startswith("../")


def kind_of(pattern: str) -> str:
    """Return a pattern as it is for any iteration."""
    return re.sub(r"\d+", "*", pattern)


def example_of(pattern: str, folder: str) -> str | None:
    """Return the path of a file that a pattern stands for, if `folder` still has any."""
    matches = path_of(folder).glob("*".join(map(glob.escape, re.split(r"\*+", pattern))))
    return min(map(str, matches), default=None)


def may_be_log(pattern: str) -> bool:
    """Return whether a pattern's files are named neither after their iteration nor as tensors."""
    return not (_has_iteration(pattern) or pattern.endswith(_TENSORS))


def _has_iteration(pattern: str) -> bool:
    return any(map(str.isdigit, pattern))


class SaveTree:
    """Lists the files in --save that may be state, at any depth. The methods raise OSError."""

    def __init__(self, harmless: HarmlessFiles) -> None:
        self.harmless = harmless
        self._large: set[Path] = set()

    def listing(self, iteration: int) -> Listing:
        """List the files that a save of `iteration` may write, and so no other checkpoint."""
        found: Listing = {}
        for path, is_folder in self._entries(self.harmless.save, iteration):
            files = [path]
            if is_folder and path not in self._large:
                files = [*islice(self._walk(path, iteration), MAX_FILES)]
                if len(files) == MAX_FILES and not _ITERATION.search(path.name):
                    # The folder's own time still shows that it gets new files.
                    self._large.add(path)
                    files = [path]
            for file in files:
                with suppress(FileNotFoundError, PermissionError):
                    status = file.stat()
                    found[file] = Version(
                        status.st_ino, status.st_size, status.st_mtime, status.st_uid
                    )
        return found

    def saved_with(self, iteration: int) -> set[str]:
        """Return the patterns of the files that are as old as a checkpoint that nobody watched."""
        save = self.harmless.save
        folder = folder_of(save, iteration)
        # The files of one rank tell the time, which spares storage a request for all others.
        names = ".metadata", "metadata.json", "train_state.pt", "__0_0.distcp", "mp_rank_00*/*"
        stock = (path for name in names for path in folder.glob(name))
        times = [path.stat().st_mtime for path in stock if self.harmless.by_name(path)]
        found = set()
        for path, version in self.listing(iteration).items() if times else ():
            pattern = pattern_of(path, save, iteration)
            slack = SLACK_SECONDS + version.size / MIN_BYTES_PER_SECOND
            is_earlier = version.modified < min(times) - slack and not _has_iteration(pattern)
            # Tensors may first have to be gathered, but an export is another program's work.
            is_tensors = _has_iteration(pattern) and pattern.endswith(_TENSORS)
            may_be_late = is_tensors and not _EXPORT.search(pattern)
            is_later = version.modified > max(times) + slack and not may_be_late
            if not (is_earlier or is_later or self.harmless.by_content(path, iteration)):
                found.add(pattern)
        return found

    def _walk(self, folder: Path, iteration: int) -> Iterator[Path]:
        for path, is_folder in self._entries(folder, iteration):
            yield from self._walk(path, iteration) if is_folder else [path]

    def _entries(self, folder: Path, iteration: int) -> Iterator[tuple[Path, bool]]:
        has_checkpoints = folder in (self.harmless.save, self.harmless.non_persistent)
        # A large job has tens of thousands of these, while all of its ranks wait.
        has_shards = self.harmless.by_name(folder / "__0_0.distcp")
        with suppress(FileNotFoundError, PermissionError), scan(folder) as entries:
            for entry in entries:
                if has_shards and entry.name.endswith(".distcp"):
                    continue
                is_folder = entry.is_dir(follow_symlinks=False) or self._leads_out(entry)
                if number := _ITERATION.search(entry.name):
                    is_checkpoint = has_checkpoints and entry.name == f"iter_{number[1]}"
                    # A script may count its steps from 0.
                    is_older = int(number[1]) < iteration - 1
                    if is_older or (is_checkpoint and int(number[1]) != iteration):
                        continue
                if is_folder or entry.is_file(follow_symlinks=False):
                    path = entry if isinstance(entry, Path) else Path(entry.path)
                    if not self.harmless.by_name(path, is_folder=is_folder):
                        yield path, is_folder

    def _leads_out(self, entry: os.DirEntry[str]) -> bool:
        """Return whether this is a link from --save to a folder that is not listed otherwise."""
        if not entry.is_symlink():
            return False
        save = self.harmless.save
        link = Path(entry.path)
        target = Path(os.path.realpath(link))
        is_first = link.parent.resolve().is_relative_to(save)
        is_apart = not (target.is_relative_to(save) or save.is_relative_to(target))
        return is_first and is_apart and os.path.isdir(target)  # noqa: PTH112


class SavedFiles:
    """The files that change with the save of `iteration`, from now on. Raises OSError.

    `earlier` is a listing from after the previous save, if there is one.
    """

    def __init__(self, tree: SaveTree, iteration: int, earlier: Listing | None) -> None:
        self._tree = tree
        self._iteration = iteration
        self.listing = tree.listing(iteration)
        self._at_first = self.listing
        self._changed: set[tuple[Path, Moment]] = set()
        self.routine: set[str] = set()
        """The patterns of files that change without a save too, such as a status or scores."""
        for path in [] if earlier is None else _changes(earlier, self.listing):
            if may_be_log(pattern := self._pattern(path)):
                # If the iteration before has a file of its own, then so has every iteration.
                before = pattern_of(path, tree.harmless.save, iteration - 1)
                self.routine |= {pattern, re.sub(r"\d+", "#", before)}

    def look(self, moment: Moment, seen: Iterable[tuple[str, Moment]]) -> dict[str, Moment]:
        """Return the script's files so far. Changes since the last look were made at `moment`.

        `seen` has the patterns of all that the ranks were seen to write with this save.
        """
        listing = self._tree.listing(self._iteration)
        self._changed |= {(path, moment) for path in _changes(self.listing, listing)}
        self.listing = listing
        seen = set(seen)
        listed = {(self._pattern(path), at) for path, at in self._changed if self._counts(path)}
        written = seen | listed
        unrelated = {
            name for name, at in written if at is Moment.UNRELATED or self.is_routine(name)
        }
        unrelated -= {name for name, at in seen if at is Moment.IN_CALL}
        return {
            name: Moment.BESIDE_CALL if (name, Moment.BESIDE_CALL) in written else Moment.IN_CALL
            for name, _ in written
            if name not in unrelated
        }

    def is_routine(self, pattern: str) -> bool:
        """Return whether such files change without a save too."""
        return re.sub(r"\d+", "#", pattern) in self.routine

    def _counts(self, path: Path) -> bool:
        harmless = self._tree.harmless
        if path not in self.listing or harmless.by_content(path, self._iteration):
            return False
        # Storage may map users, so only the checkpoint shows as whom the job writes.
        checkpoint = folder_of(harmless.save, self._iteration)
        if path in self._at_first or not checkpoint.exists():
            return True
        return self.listing[path].owner in (os.geteuid(), checkpoint.stat().st_uid)

    def _pattern(self, path: Path) -> str:
        return pattern_of(path, self._tree.harmless.save, self._iteration)


def _changes(old: Listing, new: Listing) -> list[Path]:
    """Return the files that were written between two listings, and not merely renamed or linked."""
    known = set(old.values())
    return [path for path, version in new.items() if version not in known]
