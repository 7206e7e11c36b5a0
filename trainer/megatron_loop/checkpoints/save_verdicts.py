"""Rank 0's part in watching saves: it lists --save, keeps the run's record, and gives verdicts."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from everstep.elastic.checkpoint.megatron_tracker import replace_tracker
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.trainer.megatron_loop.adapter.snapshots import audit, outputs
from everstep.trainer.megatron_loop.base.assignment import Assignment
from everstep.trainer.megatron_loop.base.interruption import Interruption, in_background
from everstep.trainer.megatron_loop.state.own_files import Listing, Moment, SavedFiles, SaveTree
from everstep.trainer.megatron_loop.state.own_files_record import OwnFilesRecord, SaveKind

T = TypeVar("T")

RECORD: Final = "everstep/own_files.json"
MAX_STORAGE_SECONDS: Final = 10.0
"""How long training waits for a listing. A save without one proves nothing."""
CERTAIN: Final = 2
"""The evidence for a file after which no save without it brings this plan's snapshots back."""


class Report(msgspec.Struct):
    """What one rank knows at a look, or all of them together."""

    has_registered: bool = False
    suspicion: str = ""
    written: list[tuple[str, Moment]] = []
    """The patterns of the files in --save that it was seen to write with the present save."""
    has_seen_keys: bool = False
    """Whether it has seen the state dict of the checkpoint."""
    is_unclear: bool = False
    """Whether the save may have put state into that dict, or into a file elsewhere."""

    @classmethod
    def of_all(cls, words: Collection[str]) -> Report:
        """Merge the encoded reports of a vote."""
        reports = [msgspec.json.decode(word, type=cls) for word in words]
        return cls(
            has_registered=any(it.has_registered for it in reports),
            suspicion=max(it.suspicion for it in reports),
            written=[file for it in reports for file in it.written],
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


class SaveVerdicts:
    """What the saves of a run have shown. No method raises OSError."""

    def __init__(self, assignment: Assignment, interruption: Interruption) -> None:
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
        self._evidence = Counter[str]()
        """For each kind of file, the saves that had it. One whose writer was seen counts twice."""

    def recall(self, iteration: int) -> None:
        """Find out what earlier plans knew, or else what lies beside the loaded checkpoint."""
        plan = self._assignment.snapshots
        if iteration and not plan.holders:
            self.record = from_storage(self._read, self._interruption) or self.record
        if plan.restore is None and iteration > self.record.watched:
            files = from_storage(lambda: self._beside_loaded(iteration), self._interruption)
            found = dict.fromkeys(files or (), Moment.IN_CALL)
            self.record = self.record.with_files(found, SaveKind.OTHER)
        self.record = self.record.after_load(iteration, is_snapshot=plan.restore is not None)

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

    def judge(self, kind: SaveKind, *, is_whole: bool) -> None:
        """Record these files. A save that is not whole may have ended before it wrote them all."""
        self.record = self.record.with_files(self._files, kind)
        is_lacking = kind is SaveKind.EXTRA and self.record.is_lacking(self._files)
        if is_lacking and is_whole and self._listed is not None:
            self.record = replace(self.record, lack_in_extra=True)
        if self.record.files:
            self._store()

    def conclude(self, iteration: int, kind: SaveKind, report: Report) -> None:
        """Record what a whole save has proved, after the last look at it."""
        if self._listed is None:
            return
        # A file that comes with a single save, from an unknown writer, may be another program's.
        seen = self._files.keys() & {name for name, _ in report.written}
        self._evidence.update(re.sub(r"\d+", "*", name) for name in (*self._files, *seen))
        if not self._files and max(self._evidence.values(), default=0) < CERTAIN:
            is_plain = report.has_seen_keys and not report.is_unclear
            cleared = report.suspicion if is_plain else ""
            self.record = self._before_save.without_files(iteration, kind, cleared)
        self.record = replace(self.record, watched=iteration)
        self._store()

    def verdict(self, report: Report, before: OwnFiles | None) -> OwnFiles:
        """Return what follows from the record, and from the ranks' latest report."""
        record = self.record
        files = tuple(f"{self._location}/{name}" for name in record.files[:3])
        if files and before is not None:
            # The first names stand for those of later saves, which would only fill the journal.
            files = before.files or files
        why = audit.why_not_by_file(files[0]) if files else report.suspicion
        if report.has_registered or why == record.cleared:
            why = ""
        is_trusted = self._assignment.config.megatron.is_trusted
        return OwnFiles(
            files=files,
            why_no_snapshots=why,
            lacks_in_extra_saves=record.lack_in_extra and not is_trusted,
            reset_at=record.resumed_bare if files and why else 0,
        )

    def _read(self) -> OwnFilesRecord:
        content = Path(self._location, RECORD).read_bytes()
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(content, type=OwnFilesRecord)
        return self.record

    def _store(self) -> None:
        record = self.record

        def write() -> None:
            path = Path(self._location, RECORD)
            path.parent.mkdir(exist_ok=True)
            replace_tracker(path, msgspec.json.encode(record))
            self._stored = record

        if record != self._stored:
            from_storage(write, self._interruption)

    @cached_property
    def _tree(self) -> SaveTree:
        return self._tree_of(self._location)

    def _beside_loaded(self, iteration: int) -> set[str]:
        load = self._assignment.config.megatron.load.folder
        tree = self._tree if self._assignment.plan.checkpoint or not load else self._tree_of(load)
        return tree.saved_with(iteration)

    def _tree_of(self, folder: str) -> SaveTree:
        return SaveTree(outputs.harmless_files(folder, self._assignment.logs.parent))
