"""Watches each save for files of the script's own, which a snapshot would lack.

A save is watched from the start of its iteration to the end of the next one, or until it is written
if it is asynchronous. At each *look* in that time, the ranks report their writes in a vote, rank 0
lists --save (`state.own_files`), and a second vote gives all ranks its verdict.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from everstep.elastic.checkpoint.megatron_tracker import replace_tracker
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.health.heartbeat import Activity
from everstep.trainer.megatron_loop.adapter import hooks, library
from everstep.trainer.megatron_loop.adapter.snapshots import audit, outputs
from everstep.trainer.megatron_loop.base.assignment import Assignment
from everstep.trainer.megatron_loop.base.interruption import in_background
from everstep.trainer.megatron_loop.state.file_writes import FileWrites
from everstep.trainer.megatron_loop.state.own_files import (
    Listing,
    Moment,
    SavedFiles,
    SaveTree,
    has_iteration,
    pattern_of,
)
from everstep.trainer.megatron_loop.state.own_files_record import OwnFilesRecord, SaveKind
from everstep.trainer.megatron_loop.votes.votes import Votes
from everstep.trainer.megatron_loop.watch.watch import Watch
from everstep.trainer.script.registered_state import registered

T = TypeVar("T")

RECORD: Final = "everstep/own_files.json"
IN_SNAPSHOT: Final = "own files"
"""The key of the record among a snapshot's values."""
MAX_STORAGE_SECONDS: Final = 10.0
"""How long training waits for a listing. A save without one proves nothing."""
MAX_REPORTED_FILES: Final = 100
LOOK: Final = "look"
REGISTERED: Final = "registered"
UNCLEAR: Final = "unclear"
"""The word of a rank whose save may have put state elsewhere than into a file in --save."""
STOCK_ENTRIES: Final = "stock entries"
SUSPICION: Final = "suspicion "


@dataclass
class _Save:
    """A save that is being watched."""

    iteration: int
    kind: SaveKind
    record_before: OwnFilesRecord
    writes: FileWrites = field(default_factory=FileWrites)
    files: SavedFiles | None = None
    """What rank 0 has listed, unless storage has failed."""
    has_begun: bool = False
    has_failed: bool = False
    is_over: bool = False


class SaveWatch:
    """What a plan's saves show of the script's state. All ranks must make the same calls.

    `changed` gets the first verdict, and each one that differs from the one before.
    """

    def __init__(
        self,
        assignment: Assignment,
        watch: Watch,
        votes: Votes,
        changed: Callable[[OwnFiles], None],
    ) -> None:
        self._assignment = assignment
        self._changed = changed
        self._watch = watch
        self._votes = votes
        config = assignment.config
        self._is_on = config.checkpoint.is_on and not config.megatron.stateless_saves
        self.suspicion = ""
        """This rank's reason to expect such files, from the source of the script's wrappers."""
        self._told = ""
        self._state: OwnFiles | None = None
        self._has_trained = False
        self._record = OwnFilesRecord()
        self._stored: OwnFilesRecord | None = None
        self._loaded: int | None = None
        """The iteration that the plan has loaded, until its record has been recalled."""
        self._save: _Save | None = None
        self._earlier: Future[Listing] | None = None
        self._evidence = Counter[str]()
        """For each kind of file, 2 if a rank was seen to write it, and 1 for each other save."""
        hooks.attach(outputs.DistributedSaves(self._note_state_dict))

    def close(self) -> None:
        """Stop watching, as the plan ends."""
        if self._save is not None:
            self._save.writes.stop()

    def state_loaded(self, iteration: int, values: dict[str, Any]) -> None:
        """Take the loaded iteration, and the values of its snapshot if it has come from one."""
        self._loaded = iteration
        self._record = msgspec.json.decode(values.get(IN_SNAPSHOT, "{}"), type=OwnFilesRecord)

    def add_to(self, values: dict[str, Any]) -> None:
        """Put the record into a snapshot, since a recovery from memory must not need storage."""
        if self._record.files or self._record.cleared:
            values[IN_SNAPSHOT] = msgspec.json.encode(self._record).decode()

    def allows_extra_save(self) -> bool:
        """Return whether a checkpoint that the script has not asked for would be whole."""
        if self._is_on and self._state is None:
            self._agree()
        return self._state is None or not self._state.lacks_in_extra_saves

    @property
    def allows_snapshots(self) -> bool:
        """Whether the script is neither known nor suspected to keep state in its own files."""
        return self._state is None or not self._state.why_no_snapshots

    # The moments of an iteration.

    def step_begins(self, iteration: int) -> None:
        """Look at what the loop has written after a save, and watch this iteration if it saves."""
        if not self._is_on:
            return
        regular, non_persistent = self._intervals
        if regular and iteration % regular == 0:
            self._begin(iteration, SaveKind.REGULAR)
        elif non_persistent and iteration % non_persistent == 0:
            self._begin(iteration, SaveKind.OTHER)
        elif self._save is not None and self._save.iteration == iteration - 1:
            self._agree(Moment.BESIDE_CALL)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Take what the `with` block writes for results, which no resume needs."""
        self._set_moment(Moment.UNRELATED)
        yield
        self._set_moment(Moment.BESIDE_CALL)

    @contextmanager
    def saving(self, iteration: int, *, is_extra: bool = False) -> Iterator[None]:
        """Watch the call that saves `iteration`."""
        if not self._is_on:
            yield
            return
        if self._save is None or self._save.iteration != iteration or self._save.is_over:
            self._begin(iteration, SaveKind.EXTRA if is_extra else SaveKind.OTHER)
        assert self._save is not None
        self._agree(Moment.BESIDE_CALL)
        self._save.has_begun = True
        self._set_moment(Moment.IN_CALL)
        yield
        self._set_moment(Moment.BESIDE_CALL)
        self._agree(Moment.IN_CALL)

    def save_failed(self) -> None:
        """Let the present save prove nothing, since it may have ended before the script's files."""
        if self._save is not None:
            self._save.has_failed = True

    def ballot(self) -> list[str]:
        """Ask for a look if the suspicion has changed, or a save's background work has ended."""
        has_ended = self._save is not None and self._save.writes.has_work_ended()
        return [LOOK] * (has_ended or self.suspicion != self._told)

    def step_ends(self, iteration: int, agreed: Collection[str]) -> None:
        """Bring the verdict up to date, before `iteration` gets a snapshot."""
        if self._save is not None and not self._save.has_begun:
            self._save.writes.stop()
            self._save = None
        save = self._save
        if save is not None and not save.is_over:
            if iteration > save.iteration and not library.current().is_saving():
                self.finish()
            elif iteration <= save.iteration + 1:
                self._agree(Moment.BESIDE_CALL)
            if iteration > save.iteration:
                save.writes.stop()
        elif self._is_on and (LOOK in agreed or not self._has_trained):
            self._agree(Moment.BESIDE_CALL)
            if self._assignment.rank == 0:
                self._earlier = in_background(lambda: self._tree.listing(iteration), "listing")
        self._has_trained = True

    def finish(self) -> None:
        """Take the last look at the present save."""
        save = self._save
        if save is not None and not save.is_over:
            save.writes.stop()
            save.is_over = True
            self._agree(Moment.BESIDE_CALL, is_last=True)

    def _begin(self, iteration: int, kind: SaveKind) -> None:
        self.finish()
        if self._state is None:
            self._agree()
        earlier = None
        if self._save is not None and self._save.files is not None:
            earlier = self._save.files.listing
        elif self._earlier and self._earlier.done() and not self._earlier.exception():
            earlier = self._earlier.result()
        self._save = _Save(iteration, kind, self._record)
        if self._assignment.rank == 0:
            self._save.files = self._in_storage(lambda: SavedFiles(self._tree, iteration, earlier))

    def _set_moment(self, moment: Moment) -> None:
        if self._save is not None:
            self._save.writes.moment = moment

    def _note_state_dict(self, saved: object) -> None:
        if self._save is not None:
            self._save.writes.note_state_dict(saved)

    # A look.

    def _agree(self, moment: Moment | None = None, *, is_last: bool = False) -> None:
        """Agree on the verdict. With a `moment`, look at what the save has written in it."""
        save = self._save if moment else None
        own = [REGISTERED] if registered else [SUSPICION + self.suspicion]
        self._told = self.suspicion
        with self._watch.during(Activity.SAVING):
            own += self._testimony(save, is_last=is_last) if save else []
            words = self._votes.cast("own files", own).result().words
            ballot = []
            if self._assignment.rank == 0:
                self._recall()
                if save and moment:
                    self._judge(save, moment, words, is_last=is_last)
                # The controller hears of it before any rank can go on, and fail.
                self._adopt(self._conclusion(words))
                ballot.append(msgspec.json.encode((self._record, self._state)).decode())
            (verdict,) = self._votes.cast("verdict on files", ballot).result().words
        self._record, state = msgspec.json.decode(verdict, type=tuple[OwnFilesRecord, OwnFiles])
        self._adopt(state)

    def _adopt(self, state: OwnFiles) -> None:
        if state != self._state:
            self._state = state
            self._changed(state)

    def _testimony(self, save: _Save, *, is_last: bool) -> list[str]:
        """Return this rank's words on what it has written."""
        writes = save.writes
        if is_last:
            writes.find_background_work()
        writes.forget_ended_work()
        written = self._in_storage(lambda: {*self._written(save)})
        words = sorted(written or ())[:MAX_REPORTED_FILES]
        if written is None or len(written) > len(words) or audit.why_lacking(writes.entries):
            words.append(UNCLEAR)
        return words + [STOCK_ENTRIES] * bool(writes.entries)

    def _written(self, save: _Save) -> Iterator[str]:
        harmless = self._tree.harmless
        appended = dict(save.writes.appended())
        for given, moment in *save.writes.files(harmless.save), *appended.items():
            path = self._in_save(given)
            if harmless.by_name(path) or harmless.by_content(path, save.iteration):
                continue
            pattern = pattern_of(path, harmless.save, save.iteration)
            if given in appended and not has_iteration(pattern):
                moment = Moment.UNRELATED
            if path.is_relative_to(harmless.save):
                yield f"{moment} {pattern}"
            elif moment is Moment.IN_CALL and not path.is_relative_to("/dev"):
                yield UNCLEAR

    def _in_save(self, path: Path) -> Path:
        """Return a path as a listing has it. A link may lead into --save, or out of it."""
        save = self._tree.harmless.save
        for spelling in save, Path(self._assignment.config.checkpoint.location):
            if path.is_relative_to(spelling):
                return save / path.relative_to(spelling)
        return Path(os.path.realpath(path))

    # Rank 0's part.

    def _recall(self) -> None:
        """Find out what earlier plans knew, or else what lies beside the loaded checkpoint."""
        iteration, self._loaded = self._loaded, None
        if iteration is None:
            return
        plan = self._assignment.snapshots
        if not plan.holders and iteration:
            self._record = self._in_storage(self._read) or self._record
        if plan.restore is None and iteration > self._record.watched:
            files = self._in_storage(lambda: self._loaded_tree().saved_with(iteration)) or ()
            found = dict.fromkeys(files, Moment.IN_CALL)
            self._record = self._record.with_files(found, SaveKind.OTHER)
        self._record = self._record.after_load(iteration, is_snapshot=plan.restore is not None)

    def _judge(self, save: _Save, moment: Moment, words: Collection[str], *, is_last: bool) -> None:
        parts = (word.partition(" ") for word in words)
        seen = {(name, Moment(at)) for at, _, name in parts if at in [*Moment]}
        listed = save.files
        files = self._in_storage(lambda: listed.look(moment, seen)) if listed else None
        if files is None:
            save.files = None
            files = {name: at for name, at in seen if at is Moment.IN_CALL}
        if not save.has_begun:
            return
        is_proof = save.files is not None and not save.has_failed
        record = self._record.with_files(files, save.kind)
        if is_proof and save.kind is SaveKind.EXTRA and record.is_lacking(files):
            record = replace(record, lack_in_extra=True)
        if is_last:
            # A file that comes with a single save, from an unknown writer, may be another's.
            certain = files.keys() & {name for name, _ in seen}
            self._evidence.update(re.sub(r"\d+", "*", name) for name in (*files, *certain))
        if is_last and is_proof:
            if not files and max(self._evidence.values(), default=0) < 2:
                is_plain = STOCK_ENTRIES in words and UNCLEAR not in words
                cleared = _suspicion_in(words) if is_plain else ""
                record = save.record_before.without_files(save.iteration, save.kind, cleared)
            record = replace(record, watched=save.iteration)
        self._record = record
        if record != self._stored and (is_last or record.files):
            self._in_storage(self._store)

    def _conclusion(self, words: Collection[str]) -> OwnFiles:
        config = self._assignment.config
        record = self._record
        files = tuple(f"{config.checkpoint.location}/{name}" for name in record.files[:3])
        if files and self._state is not None:
            # The first names stand for those of later saves, which would only fill the journal.
            files = self._state.files or files
        why = audit.why_not_by_file(files[0]) if files else _suspicion_in(words)
        if REGISTERED in words or why == record.cleared:
            why = ""
        return OwnFiles(
            files=files,
            why_no_snapshots=why,
            lacks_in_extra_saves=record.lack_in_extra and not config.megatron.is_trusted,
            reset_at=record.resumed_bare if files and why else 0,
        )

    def _read(self) -> OwnFilesRecord:
        with suppress(FileNotFoundError, msgspec.DecodeError):
            content = Path(self._tree.harmless.save, RECORD).read_bytes()
            return msgspec.json.decode(content, type=OwnFilesRecord)
        return self._record

    def _store(self) -> None:
        record = self._record
        path = Path(self._tree.harmless.save, RECORD)
        path.parent.mkdir(exist_ok=True)
        replace_tracker(path, msgspec.json.encode(record))
        self._stored = record

    def _in_storage(self, work: Callable[[], T]) -> T | None:
        """Return the result of `work`, or None if storage fails or stalls."""
        result = in_background(work, "listing")
        with self._watch.during(Activity.SAVING):
            self._watch.interruption.wait(result, seconds=MAX_STORAGE_SECONDS)
        with suppress(OSError):
            return result.result(timeout=0)
        return None

    @cached_property
    def _intervals(self) -> tuple[int | None, int | None]:
        flags = library.current().arguments()
        return flags.save_interval, getattr(flags, "non_persistent_save_interval", None)

    @cached_property
    def _tree(self) -> SaveTree:
        return self._tree_of(self._assignment.config.checkpoint.location)

    def _loaded_tree(self) -> SaveTree:
        load = self._assignment.config.megatron.load.folder
        return self._tree if self._assignment.plan.checkpoint or not load else self._tree_of(load)

    def _tree_of(self, folder: str) -> SaveTree:
        flags = library.current().arguments()
        return SaveTree(outputs.harmless_files(folder, flags, self._assignment.logs.parent))


def _suspicion_in(words: Collection[str]) -> str:
    found = (word.removeprefix(SUSPICION) for word in words if word.startswith(SUSPICION))
    return max(found, default="")
