"""Rank 0's part in watching saves: it lists --save, keeps the run's record, and gives verdicts."""

from __future__ import annotations

from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextlib import suppress
from functools import cached_property
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from everstep.elastic.checkpoint.megatron_tracker import replace_tracker
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.interruption import Interruption, in_background
from everstep.trainer.features.checkpoints.save_files.own_files import (
    Listing,
    Moment,
    SavedFiles,
    SaveTree,
    example_of,
    kind_of,
)
from everstep.trainer.features.checkpoints.save_files.own_files_record import (
    OwnFilesRecord,
    SaveKind,
)
from everstep.trainer.features.snapshots.added_state import audit
from everstep.trainer.features.snapshots.added_state.registered_files import is_named_after
from everstep.trainer.features.snapshots.training_state import outputs

T = TypeVar("T")

RECORD: Final = "everstep/own_files.json"
MAX_STORAGE_SECONDS: Final = 10.0
"""How long training waits for a listing. A save without one proves nothing."""
MAX_PATTERNS: Final = 100


class Report(msgspec.Struct):
    """What one rank knows at a look, or all of them together."""

    registered: list[str] = []
    """The names of the script's registered objects."""
    suspicion: str = ""
    unknown_code: str = ""
    has_tried_early_save: bool = False
    written: list[tuple[str, Moment]] = []
    """The patterns of the files that it was seen to write with the present save."""
    uncovered: list[str] = []
    """Those of them that may hold more than registered state."""
    has_seen_keys: bool = False
    """Whether it has seen the state dict of the checkpoint."""
    is_unclear: bool = False
    """Whether the save may have put state into that dict, or into a file that nobody has seen."""

    @classmethod
    def of_all(cls, flags: Collection[str]) -> Report:
        """Merge the encoded reports of a vote."""
        reports = [msgspec.json.decode(flag, type=cls) for flag in flags]
        return cls(
            registered=sorted({name for it in reports for name in it.registered}),
            suspicion=max(it.suspicion for it in reports),
            unknown_code=max(it.unknown_code for it in reports),
            has_tried_early_save=any(it.has_tried_early_save for it in reports),
            written=[file for it in reports for file in it.written],
            uncovered=[file for it in reports for file in it.uncovered],
            has_seen_keys=any(it.has_seen_keys for it in reports),
            is_unclear=any(it.is_unclear for it in reports),
        )


def from_storage(work: Callable[[], T], interruption: Interruption) -> T | None:
    """Return the result of `work`, or None if storage fails or stalls."""
    result = in_background(work, "listing")
    interruption.wait(result, seconds=MAX_STORAGE_SECONDS)
    with suppress(OSError):
        return result.result(timeout=0)
    return None


def _examples(patterns: Collection[str], folder: str) -> dict[str, str]:
    """Return a file in `folder` for each of the patterns that has any."""
    paths = {name: example_of(name, folder) for name in sorted(patterns)[:MAX_PATTERNS]}
    return {name: path for name, path in paths.items() if path}


class SaveVerdicts:
    """What the saves of a run have shown. No method raises OSError."""

    def __init__(self, assignment: RankContext, interruption: Interruption) -> None:
        self._assignment = assignment
        self._interruption = interruption
        self._location = assignment.config.checkpoint.location
        self.record = OwnFilesRecord()
        self._stored: OwnFilesRecord | None = None
        self._before_save = self.record
        self._listed: SavedFiles | None = None
        """The listings of the latest save, unless storage has failed."""
        self._first_listing: Future[Listing] = Future()
        self._files: dict[str, Moment] = {}
        self._seen: set[str] = set()
        """Those of `_files` that a rank was seen to write."""
        self._covered: set[str] = set()
        """Those of `_seen` that hold only registered state."""
        self._guessed: dict[str, str] = {}
        """The patterns and paths of files as old as the loaded checkpoint, if nobody watched it."""
        self._has_recalled = False
        self._has_begun = False

    def recall(self, iteration: int) -> None:
        """Find out what earlier plans knew, unless that is done. Repeat it if storage fails."""
        if self._has_recalled:
            return
        plan = self._assignment.megatron
        if iteration and not plan.holders and not self.record.files:
            found = from_storage(lambda: self._read(iteration), self._interruption)
            if found is None:
                return
            self.record, self._guessed = found
        self._has_recalled = True
        self.record = self.record.after_load(iteration, is_snapshot=plan.restore is not None)
        self._before_save = self.record

    def list_in_background(self, iteration: int) -> None:
        """List --save before the plan's first save, to learn which files change without one."""
        self._first_listing = in_background(lambda: self._tree.listing(iteration), "listing")

    def begin(self, iteration: int) -> None:
        """List --save before the save of `iteration`."""
        earlier = None
        if self._listed is not None:
            earlier = self._listed.listing
        elif self._first_listing.done() and not self._first_listing.exception():
            earlier = self._first_listing.result()
        self._before_save = self.record
        self._listed = from_storage(
            lambda: SavedFiles(self._tree, iteration, earlier), self._interruption
        )
        if self._listed is not None and not self._has_begun:
            # A recovery may come too shortly before a save to show these again.
            self._listed.routine.update(self.record.routine)
        self._has_begun = True

    def look(self, moment: Moment, report: Report) -> None:
        """Find the save's files so far. Changes since the last look were made at `moment`."""
        listed = self._listed
        files = None
        if listed is not None:
            files = from_storage(lambda: listed.look(moment, report.written), self._interruption)
        if files is None:
            self._listed = None
            files = {name: at for name, at in report.written if at is Moment.IN_CALL}
        self._files = files
        self._seen = files.keys() & {name for name, _ in report.written}
        self._covered = self._seen.difference(report.uncovered)

    def judge(self, kind: SaveKind, *, is_whole: bool) -> None:
        """Record these files. A save that is not whole may have ended before it wrote them all."""
        self.record = self._with_files(self.record, kind)
        is_lacking = kind is SaveKind.EXTRA and self.record.is_lacking(self._seen)
        if is_lacking and is_whole and self._listed is not None:
            self.record = replace(self.record, lack_in_extra=True)
        if self.record.files:
            self._store()

    def conclude(self, iteration: int, kind: SaveKind, report: Report, *, is_cut_off: bool) -> None:
        """Record what a whole save has proved, after the last look at it.

        If it `is_cut_off`, everstep has ended the loop, which might have written more.
        """
        if self._listed is None:
            return
        # What an earlier look has found may have been a temporary file.
        record = self._before_save
        if kind is SaveKind.EXTRA:
            record = replace(record, lack_in_extra=self.record.lack_in_extra)
        elif is_cut_off:
            kind = SaveKind.OTHER
        else:
            self._guessed = {}
        if kind is SaveKind.REGULAR:
            if all(map(self._listed.is_routine, record.seen)):
                record = replace(record, saves_to_forget=0)
            record = record.aged()
        record = self._with_files(record, kind)
        if kind is SaveKind.REGULAR and not record.files:
            is_plain = report.has_seen_keys and not report.is_unclear
            record = OwnFilesRecord(cleared=report.suspicion if is_plain else "")
        if (kind is SaveKind.EXTRA or is_cut_off) and not self._files:
            record = replace(record, bare=iteration)
        elif record.bare == iteration:
            record = replace(record, bare=0)
        # Ranks that only save have not looked at the code.
        code = report.unknown_code or self.record.watched_code
        routine = tuple(sorted(self._listed.routine)[:MAX_PATTERNS])
        self.record = replace(
            record, watched=iteration, routine=routine, watched_code=code, tried_code=""
        )
        self._store()

    def claim_early_save(self, code: str) -> bool:
        """Store an attempt to watch `code`, or return False if an earlier one has never ended."""
        # A plan that starts from the initial weights has recalled nothing.
        stored = from_storage(self._read_record, self._interruption)
        if stored is not None and stored.tried_code == code:
            return False
        self.record = replace(self.record, tried_code=code)
        self._store()
        return True

    def _with_files(self, record: OwnFilesRecord, kind: SaveKind) -> OwnFilesRecord:
        record = record.with_files(self._files, self._seen, kind)
        return record.with_covered(self._files, self._covered)

    def missing(self) -> list[str]:
        """Return the paths of files that an earlier save had, and the present one has not."""
        kinds = set(map(kind_of, self._files))
        names = [name for name in self._before_save.files if kind_of(name) not in kinds]
        found = from_storage(lambda: _examples(names, self._location), self._interruption) or {}
        # An uploader may have deleted a file, and a resume needs its state all the same.
        paths = [found.get(name, f"a file like {name}") for name in names]
        paths += [path for name, path in self._guessed.items() if kind_of(name) not in kinds]
        return sorted(set(paths))

    def verdict(self, report: Report, before: OwnFiles | None) -> OwnFiles:
        """Return what follows from the record, and from the ranks' latest report."""
        record = self.record
        covered = record.covered if report.registered else ()
        lacking = [
            name
            for name in record.files
            if kind_of(name) not in covered and not is_named_after(name, report.registered)
        ]
        files = tuple(f"{self._location}/{name}" for name in (lacking or record.files)[:3])
        if before is not None and {*map(kind_of, before.files)} == {*map(kind_of, files)}:
            # The first names stand for those of later saves, which would only fill the journal.
            files = before.files
        why = audit.why_not_by_file(files[0]) if lacking else self._why_to_wait(report)
        is_trusted = self._assignment.config.megatron.is_trusted
        return OwnFiles(
            files=files,
            why_no_snapshots=why,
            lacks_in_extra_saves=record.lack_in_extra and not is_trusted,
            reset_at=record.resumed_bare if lacking else 0,
        )

    def _why_to_wait(self, report: Report) -> str:
        """Return why snapshots must wait for a save although no file is known to need it, or ""."""
        if report.suspicion not in ("", self.record.cleared):
            return report.suspicion
        if report.has_tried_early_save and report.unknown_code != self.record.watched_code:
            return audit.why_not_before_a_save(report.unknown_code)
        names = [name for name in self._guessed if not is_named_after(name, report.registered)]
        return audit.why_not_by_time(self._guessed[min(names)]) if names else ""

    def _read_record(self) -> OwnFilesRecord:
        with suppress(FileNotFoundError, msgspec.DecodeError):
            return OwnFilesRecord.decode(path_of(self._location, RECORD).read_bytes())
        return self.record

    def _read(self, loaded: int) -> tuple[OwnFilesRecord, dict[str, str]]:
        """Return the stored record, and what to keep as `_guessed`."""
        record = self._read_record()
        if not record.seen:
            # Release 0.8 also stored its guesses, which may be of files in --load.
            record = replace(record, files=tuple(_examples(record.files, self._location)))
        if self._assignment.megatron.restore is not None or loaded <= record.watched:
            return record, {}
        load = self._assignment.config.megatron.load.folder
        folder = self._location if self._assignment.plan.checkpoint or not load else load
        names = self._tree_of(folder).saved_with(loaded).difference(record.routine)
        return record, _examples(names, folder)

    def _store(self) -> None:
        record = self.record

        def write() -> None:
            path = path_of(self._location, RECORD)
            path.parent.mkdir(exist_ok=True)
            replace_tracker(path, msgspec.json.encode(record))
            self._stored = record

        if self._has_recalled and record != self._stored:
            from_storage(write, self._interruption)

    @cached_property
    def _tree(self) -> SaveTree:
        return self._tree_of(self._location)

    def _tree_of(self, folder: str) -> SaveTree:
        return SaveTree(outputs.harmless_files(folder, self._assignment.logs.parent))
