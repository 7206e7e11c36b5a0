"""What a run's saves have shown of the script's own files. This module is pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum, auto
from typing import Final

import msgspec
from msgspec.structs import replace

from everstep.trainer.megatron_loop.state.own_files import Moment, kind_of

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
    """Whether an extra checkpoint would lack some of them."""
    cleared: str = ""
    """The suspicion of a wrapper that a save without such files has disproved."""
    watched: int = 0
    """The latest save that was watched to its end."""
    bare: int = 0
    """The latest extra checkpoint, if it has no such files."""
    resumed_bare: int = 0
    """The snapshot or bare checkpoint from which the run has resumed, and so reset their state."""
    saves_to_forget: int = 0
    """The regular saves without `files` that it still takes, if they are certainly the script's."""
    earlier_kinds: tuple[str, ...] = ()
    """The kinds of files of the latest finished save that had any."""
    routine: tuple[str, ...] = ()
    """The patterns of the files that have changed between the last two saves."""

    def after_load(self, iteration: int, *, is_snapshot: bool) -> OwnFilesRecord:
        """Return the record of a job that has resumed at `iteration`."""
        if is_snapshot or 0 < iteration == self.bare:
            return replace(self, resumed_bare=iteration)
        return replace(self, resumed_bare=0) if iteration < self.resumed_bare else self

    def with_files(self, files: Mapping[str, Moment], kind: SaveKind) -> OwnFilesRecord:
        """Return the record once a save has written `files`."""
        if not files:
            return self
        is_beside = kind is not SaveKind.EXTRA and Moment.BESIDE_CALL in files.values()
        if self.are_expected and kind is not SaveKind.REGULAR:
            return replace(self, lack_in_extra=self.lack_in_extra or is_beside)
        return replace(
            self,
            files=tuple(sorted(files)),
            are_expected=kind is not SaveKind.EXTRA,
            lack_in_extra=self.lack_in_extra or is_beside,
        )

    def after_files(self, files: Collection[str], *, is_writer_known: bool) -> OwnFilesRecord:
        """Return the record after a complete save that has added `files`.

        One that comes with a single save, from an unknown writer, may be another program's.
        """
        kinds = set(map(kind_of, files))
        is_certain = is_writer_known or not kinds.isdisjoint(self.earlier_kinds)
        saves = SAVES_TO_FORGET if is_certain else self.saves_to_forget
        return replace(self, saves_to_forget=saves, earlier_kinds=tuple(sorted(kinds)))

    def without_files(self, iteration: int, kind: SaveKind, suspicion: str) -> OwnFilesRecord:
        """Return the record after a complete save that has added no file."""
        if kind is SaveKind.REGULAR and self.saves_to_forget > 1:
            return replace(self, saves_to_forget=self.saves_to_forget - 1)
        if kind is SaveKind.REGULAR:
            return OwnFilesRecord(cleared=suspicion, earlier_kinds=self.earlier_kinds)
        if self.are_expected:
            return self
        if kind is SaveKind.EXTRA:
            return replace(self, files=(), bare=iteration)
        return replace(self, files=())

    def is_lacking(self, files: Mapping[str, Moment]) -> bool:
        """Return whether an extra checkpoint with `files` lacks some. Their names may differ."""
        return self.are_expected and len({*map(kind_of, files)}) < len({*map(kind_of, self.files)})
