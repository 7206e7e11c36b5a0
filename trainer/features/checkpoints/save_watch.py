"""Watches each save for files of the script's own, which a snapshot would lack.

A save is watched from the start of its iteration to the end of the next one, or until it is written
if it is asynchronous. At each *look* in that time, the ranks report their writes in a vote, rank 0
lists --save (`save_verdicts`), and a second vote gives all ranks its verdict.

If the saving code is not known to add nothing, one *early save* comes before the first snapshot.
If that fails, or its folder exists, the job trains on, and snapshots begin after its next save. An
error in `save_checkpoint_and_time` itself, or in a wrapper of it, also restarts the ranks once.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import msgspec

from everstep.elastic.checkpoint.paths import is_in_bucket, path_of
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.elastic.run_files.output import say
from everstep.health.heartbeat import Activity
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.checkpoints.save_files.file_writes import FileWrites
from everstep.trainer.features.checkpoints.save_files.own_files import (
    Moment,
    is_outside,
    may_be_log,
    pattern_of,
)
from everstep.trainer.features.checkpoints.save_files.own_files_record import (
    OwnFilesRecord,
    SaveKind,
)
from everstep.trainer.features.checkpoints.save_verdicts import (
    MAX_PATTERNS,
    Report,
    SaveVerdicts,
    from_storage,
)
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.snapshots.added_state import audit
from everstep.trainer.features.snapshots.added_state.harmless_files import HarmlessFiles
from everstep.trainer.features.snapshots.added_state.registered_files import (
    Value,
    holds_only,
    registered_values,
)
from everstep.trainer.features.snapshots.training_state import outputs
from everstep.trainer.hooks import hooks, library
from everstep.trainer.script.registered_state import registered
from everstep.trainer.votes.votes import Votes

IN_SNAPSHOT: Final = "own files"
"""The key of the record among a snapshot's values."""
LOOK: Final = "look"


@dataclass
class _Save:
    """A save that is being watched."""

    iteration: int
    kind: SaveKind
    writes: FileWrites = field(default_factory=FileWrites)
    has_begun: bool = False
    is_whole: bool = True
    is_cut_off: bool = False
    """Whether everstep has ended the loop before the end of this iteration."""
    is_over: bool = False
    has_warned: bool = False
    values: set[Value] = field(default_factory=set)
    """What the registered objects have held at the looks so far."""
    covered: set[Path] = field(default_factory=set)
    """This rank's files that have nothing else."""


class SaveWatch:
    """What a plan's saves show of the script's state. All ranks must make the same calls.

    `changed` gets the first verdict, and each one that differs from the one before.
    """

    def __init__(
        self,
        assignment: RankContext,
        watch: RankMonitor,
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
        self.unknown_code = ""
        """What a save runs on this rank beyond NVIDIA's code."""
        self.unwatched_code = ""
        """The same for any rank, unless a save has shown what it does."""
        self._has_tried_early_save = False
        self._verdict: OwnFiles | None = None
        self._has_trained = False
        self._judge = SaveVerdicts(assignment, watch.interruption)
        """Rank 0 gives these. The other ranks only keep its record for their snapshots."""
        self._loaded = 0
        self._save: _Save | None = None
        hooks.attach(outputs.Outputs(self._note_state_dict, self.evaluating))

    def close(self) -> None:
        """Stop watching, as the plan ends."""
        if self._save is not None:
            self._save.writes.stop()

    def state_loaded(self, iteration: int, values: dict[str, Any]) -> None:
        """Take the loaded iteration, and the values of its snapshot if it has come from one."""
        self._loaded = iteration
        stored = values.get(IN_SNAPSHOT, "{}")
        self._judge.record = OwnFilesRecord.decode(stored)

    def add_to(self, values: dict[str, Any]) -> None:
        """Put the record into a snapshot, since a recovery from memory must not need storage."""
        record = self._judge.record
        if record.files or record.cleared or record.routine or record.watched_code:
            values[IN_SNAPSHOT] = msgspec.json.encode(record).decode()

    def allows_extra_save(self) -> bool:
        """Return whether an extra checkpoint would have all files that ranks were seen to save."""
        if self._is_on and self._save is None and not self._lacks_in_extra:
            self._look()
        return not self._lacks_in_extra

    @property
    def _lacks_in_extra(self) -> bool:
        return self._verdict is not None and self._verdict.lacks_in_extra_saves

    @property
    def allows_snapshots(self) -> bool:
        """Whether the script is neither known nor suspected to keep state in its own files."""
        return self._verdict is None or not self._verdict.why_no_snapshots

    @property
    def wants_early_save(self) -> bool:
        """Whether only a save can show that a snapshot would hold all that a checkpoint does."""
        is_watching = self._save is not None and not self._save.is_over
        is_trusted = self._assignment.config.megatron.is_trusted
        has_answer = is_watching or is_trusted or self._has_tried_early_save
        return bool(self.unwatched_code) and not has_answer

    def claim_early_save(self) -> bool:
        """Return whether this is the first attempt. Saving code that crashes gets no second one."""
        with self._watch.during(Activity.SAVING):
            code = self.unwatched_code
            is_first = self._assignment.rank == 0 and self._judge.claim_early_save(code)
            return code in self._votes.cast("early save", [code] if is_first else []).result().flags

    def early_save_ends(self) -> None:
        """Judge that save now. If it has failed or was left out, snapshots wait for another."""
        self._has_tried_early_save = True
        if self._save is None or self._save.is_over:
            self._look()
            return
        with self._watch.during(Activity.SAVING):
            from_storage(self._save.writes.join_helpers, self._watch.interruption)
        self.finish()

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
            self._look()

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Take what the `with` block writes for results, which no resume needs."""
        if self._save is None or self._save.is_over:
            yield
            return
        writes = self._save.writes
        was_on = writes.is_on
        if not was_on:
            writes.start()
        writes.moment = Moment.UNRELATED
        yield
        writes.moment = Moment.BESIDE_CALL
        if not was_on:
            writes.stop()

    @contextmanager
    def saving(self, iteration: int, *, is_extra: bool = False) -> Iterator[None]:
        """Watch the call that saves `iteration`."""
        if not self._is_on:
            yield
            return
        if self._save is None or self._save.iteration != iteration or self._save.is_over:
            self._begin(iteration, SaveKind.EXTRA if is_extra else SaveKind.OTHER)
        save = self._save
        assert save is not None
        self._look()
        save.has_begun = True
        with save.writes.in_call():
            yield
        self._look(Moment.IN_CALL)

    def save_cut_short(self) -> None:
        """Let the present save prove nothing, since it may have ended before the script's files."""
        if self._save is not None:
            self._save.is_whole = False

    def loop_is_ended(self, iteration: int) -> None:
        """Note that the loop's body will not get to write anything more in `iteration`."""
        if self._save is not None and self._save.iteration == iteration:
            self._save.is_cut_off = True

    def warn_of_missing_files(self, iteration: int) -> None:
        """Name, once, the files that the checkpoint of `iteration` may lack, if there is one."""
        save = self._save
        if save is None or save.iteration != iteration or save.has_warned or not save.is_whole:
            return
        save.has_warned = True
        if self._assignment.rank == 0 and (missing := self._judge.missing()):
            say(
                f"WARNING: The checkpoint of iteration {iteration} may lack its own "
                f"version of {', '.join(missing)}. If a resume needs such a file, write it in "
                "every call of save_checkpoint.",
                err=True,
            )

    def ballot(self) -> list[str]:
        """Ask for a look if the suspicion has changed, or a save's background work has ended."""
        has_ended = self._save is not None and self._save.writes.has_work_ended()
        return [LOOK] if has_ended or self.suspicion != self._told else []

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
                self._look()
            if iteration > save.iteration:
                save.writes.stop()
        elif self._is_on and (LOOK in agreed or not self._has_trained):
            self._look()
            if self._assignment.rank == 0:
                self._judge.list_in_background(iteration)
        self._has_trained = True

    def finish(self) -> None:
        """Take the last look at the present save."""
        save = self._save
        if save is not None and not save.is_over:
            save.writes.stop()
            save.writes.find_background_work()
            save.is_over = True
            self._look(is_last=True)

    def _begin(self, iteration: int, kind: SaveKind) -> None:
        self.finish()
        if self._verdict is None:
            self._look()
        self._save = _Save(iteration, kind)
        if self._assignment.rank == 0:
            with self._watch.during(Activity.SAVING):
                self._judge.begin(iteration)

    def _note_state_dict(self, saved: object) -> None:
        if self._save is not None:
            self._save.writes.note_state_dict(saved)

    # A look.

    def _look(self, moment: Moment = Moment.BESIDE_CALL, *, is_last: bool = False) -> None:
        """Agree on a verdict. Whatever was written since the last look was written at `moment`."""
        with self._watch.during(Activity.SAVING):
            report = msgspec.json.encode(self._report()).decode()
            reports = Report.of_all(self._votes.cast("own files", [report]).result().flags)
            ballot = []
            if self._assignment.rank == 0:
                # This is sent to the controller before any rank can continue, and fail.
                self._adopt(self._decide(moment, reports, is_last=is_last))
                ballot.append(msgspec.json.encode((self._judge.record, self._verdict)).decode())
            (verdict,) = self._votes.cast("verdict on files", ballot).result().flags
        record, state = msgspec.json.decode(verdict, type=tuple[OwnFilesRecord, OwnFiles])
        self._judge.record = record
        is_watched = reports.unknown_code == record.watched_code
        self.unwatched_code = "" if is_watched else reports.unknown_code
        self._adopt(state)

    def _decide(self, moment: Moment, report: Report, *, is_last: bool) -> OwnFiles:
        verdicts = self._judge
        save = self._save
        verdicts.recall(self._loaded)
        if save is not None:
            verdicts.look(moment, report)
        if save is not None and save.has_begun:
            verdicts.judge(save.kind, is_whole=save.is_whole)
            if is_last and save.is_whole:
                verdicts.conclude(save.iteration, save.kind, report, is_cut_off=save.is_cut_off)
        return verdicts.verdict(report, self._verdict)

    def _adopt(self, state: OwnFiles) -> None:
        if state != self._verdict:
            self._verdict = state
            self._changed(state)

    def _report(self) -> Report:
        self._told = self.suspicion
        report = Report(
            [*registered], self.suspicion, self.unknown_code, self._has_tried_early_save
        )
        save = self._save
        if save is None:
            return report
        save.writes.forget_ended_work()
        if save.has_begun:
            save.values |= registered_values()
        found = from_storage(lambda: {*self._written(save)}, self._watch.interruption)
        files = sorted(found or ())[:MAX_PATTERNS]
        report.written = sorted({(name, moment) for name, moment, _ in files})
        report.uncovered = [name for name, _, is_covered in files if not is_covered]
        report.has_seen_keys = bool(save.writes.entries)
        report.is_unclear = found is None or bool(audit.why_lacking(save.writes.entries))
        return report

    def _written(self, save: _Save) -> Iterator[tuple[str, Moment, bool]]:
        """Yield the pattern of each of this rank's files, and whether a snapshot has its state."""
        harmless = self._harmless
        appended = dict(save.writes.appended())
        for given, moment in *save.writes.files(harmless.by_name), *appended.items():
            path = self._as_listed(given)
            is_in_call = moment is Moment.IN_CALL and given not in save.writes.of_bystanders
            if harmless.by_name(path, is_in_call=is_in_call):
                continue
            pattern = pattern_of(path, harmless.save, save.iteration)
            is_log = given in appended and may_be_log(pattern)
            # Elsewhere, no listing shows which files change without a save, as a monitor's do.
            is_saved = is_in_call or (moment is Moment.IN_CALL and not may_be_log(pattern))
            if is_outside(pattern) and (is_log or not is_saved):
                continue
            if harmless.by_content(path, save.iteration):
                continue
            if (
                registered
                and path not in save.covered
                and holds_only(path, save.values, save.iteration)
            ):
                save.covered.add(path)
            yield pattern, Moment.UNRELATED if is_log else moment, path in save.covered

    def _as_listed(self, path: Path) -> Path:
        """Return a path as a listing has it. A link may lead into --save, or out of it."""
        save = self._harmless.save
        for spelling in save, path_of(self._assignment.config.checkpoint.location):
            if path.is_relative_to(spelling):
                return save / path.relative_to(spelling)
        return path if is_in_bucket(path) else Path(os.path.realpath(path))

    @cached_property
    def _harmless(self) -> HarmlessFiles:
        location = self._assignment.config.checkpoint.location
        return outputs.harmless_files(location, self._assignment.logs.parent)

    @cached_property
    def _intervals(self) -> tuple[int | None, int | None]:
        flags = library.current().arguments()
        return flags.save_interval, getattr(flags, "non_persistent_save_interval", None)
