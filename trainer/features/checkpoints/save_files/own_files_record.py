"""What a run's saves have shown of the script's own files. This module is pure.

A file with unregistered state stops snapshots for as long as the evidence warrants. One that a rank
was seen to write takes `SAVES_TO_FORGET` regular saves without it, and only such a file can hold
back an extra checkpoint. One that merely changed during a save takes one. One that is only as old
as a loaded checkpoint, such as a download, counts until the script's first save.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum, auto
from typing import Final

import msgspec
from msgspec.structs import replace

from everstep.trainer.features.checkpoints.save_files.own_files import Moment, kind_of

SAVES_TO_FORGET: Final = 10
"""A script may leave its files out of some saves, so it takes this many in a row to forget them."""


class SaveKind(Enum):
    """Who has asked for a save, which decides how much it proves."""

    REGULAR = auto()
    """One of --save-interval, whose whole iteration was watched."""
    OTHER = auto()
    """Any other save of the script, which may leave out some of its files."""
    EXTRA = auto()
    """One that only everstep has asked for."""


class OwnFilesRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record is stored in --save and in each snapshot. All numbers are iterations."""

    files: tuple[str, ...] = ()
    """The patterns of the files that the script saves."""
    are_expected: bool = False
    """Whether they are from a save of the script, so that an extra checkpoint needs them too."""
    lack_in_extra: bool = False
    """Whether an extra checkpoint would lack some of those in `seen`."""
    cleared: str = ""
    """The suspicion of a wrapper that a save without such files has disproved."""
    watched: int = 0
    """The latest save that was watched to its end."""
    bare: int = 0
    """The latest extra checkpoint, if it has no such files."""
    resumed_bare: int = 0
    """The snapshot or bare checkpoint from which the run has resumed, and so reset their state."""
    saves_to_forget: int = 0
    """The regular saves without the files in `seen` that it still takes to forget them."""
    routine: tuple[str, ...] = ()
    """The patterns of the files that have changed between the last two saves."""
    seen: tuple[str, ...] = ()
    """Those of `files` that a rank was seen to write. The others may be another program's."""
    covered: tuple[str, ...] = ()
    """The kinds of `files` that held only registered state when they were last saved."""
    watched_code: str = ""
    """What the latest save that was watched to its end has run beyond NVIDIA's code."""
    tried_code: str = ""
    """The same for an early save that has begun since."""

    @classmethod
    def decode(cls, stored: bytes | str) -> OwnFilesRecord:
        """Read a record of any release. Raises msgspec.DecodeError."""
        record = msgspec.json.decode(stored, type=cls)
        if record.seen:
            return record
        if record.saves_to_forget:
            # Release 0.8 did not store the writer. The next regular save will show it.
            return replace(record, seen=record.files, saves_to_forget=1)
        return replace(record, lack_in_extra=False)

    def after_load(self, iteration: int, *, is_snapshot: bool) -> OwnFilesRecord:
        """Return the record of a job that has resumed at `iteration`."""
        if is_snapshot or 0 < iteration == self.bare:
            return replace(self, resumed_bare=iteration)
        return replace(self, resumed_bare=0) if iteration < self.resumed_bare else self

    def with_files(
        self, files: Mapping[str, Moment], seen: Collection[str], kind: SaveKind
    ) -> OwnFilesRecord:
        """Return the record once a save has written `files`, and its ranks those in `seen`."""
        if not files:
            return self
        is_scripts = kind is not SaveKind.EXTRA
        is_beside = is_scripts and any(files[name] is Moment.BESIDE_CALL for name in seen)
        if self.are_expected and kind is not SaveKind.REGULAR:
            of_ranks = self.seen or seen
            kinds = set(map(kind_of, self.files))
            names: Collection[str] = [*self.files, *(it for it in seen if kind_of(it) not in kinds)]
        else:
            of_ranks = seen or self.seen
            names = files
        return replace(
            self,
            files=(*sorted(of_ranks), *sorted({*names} - {*of_ranks})),
            seen=tuple(sorted(of_ranks)),
            are_expected=self.are_expected or is_scripts,
            lack_in_extra=self.lack_in_extra or is_beside,
            saves_to_forget=SAVES_TO_FORGET if seen else self.saves_to_forget,
        )

    def with_covered(self, files: Collection[str], covered: Collection[str]) -> OwnFilesRecord:
        """Return the record once a save has written `files`, with only registered state in some."""
        uncovered = {kind_of(name) for name in files if name not in covered}
        kinds = {*self.covered, *map(kind_of, covered)} - uncovered
        return replace(self, covered=tuple(sorted(kinds.intersection(map(kind_of, self.files)))))

    def aged(self) -> OwnFilesRecord:
        """Return the record without the files that count only if a regular save has them again."""
        if self.saves_to_forget > 1:
            return replace(self, files=self.seen, saves_to_forget=self.saves_to_forget - 1)
        return OwnFilesRecord(cleared=self.cleared, resumed_bare=self.resumed_bare)

    def is_lacking(self, seen: Collection[str]) -> bool:
        """Return whether the ranks have left files out of an extra save. Their names may differ."""
        return self.are_expected and len({*map(kind_of, seen)}) < len({*map(kind_of, self.seen)})
