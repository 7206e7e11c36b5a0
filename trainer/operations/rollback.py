"""Carries out ``everstep rollback``: through the controller, or on the files of a stopped job."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Any
from uuid import uuid4

import typer

from everstep.elastic.checkpoint.last_load import LAST_LOAD
from everstep.elastic.checkpoint.megatron_tracker import TRACKER, TRAIN_STATE, tracked_iteration
from everstep.elastic.checkpoint.owner import FolderTaken, Owner
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.linux.any_user import user_name
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.recovery import ResumedEntry
from everstep.elastic.protocol.journal.requests import (
    RollbackRefusedEntry,
    UpdateAppliedEntry,
    UserRequestEntry,
)
from everstep.elastic.protocol.journal.training import RollbackEntry, StepsCorruptEntry
from everstep.elastic.protocol.messages import RollbackRequested
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.elastic.run_files.flag_record import ARGUMENTS, changed_flags
from everstep.elastic.run_files.job_stats import ENDED, Condition
from everstep.elastic.run_files.lines import LineFile
from everstep.elastic.run_files.rollbacks import roll_back
from everstep.elastic.run_files.run_dir import (
    JOURNAL,
    LOCK,
    RunDirTaken,
    held,
    put_secrets_aside,
)
from everstep.health.formatting import duration
from everstep.ntp.layout.ranges import Range, merged
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import BY_FLAGS, value_of, with_settings
from everstep.trainer.launch.exit_codes import ExitCode, outcome_line
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.launch.resuming.saved_states import SavedStates
from everstep.trainer.model.updates import update_to
from everstep.trainer.operations.running_job import PROGRESS_SECONDS, RunningJob, config_of_run
from everstep.trainer.operations.update import update_job
from everstep.trainer.script.torchrun_flags import how_to_skip
from everstep.trainer.views.status import StatusReader, open_run


class Rollback:
    """The rollback of the run in a directory. Every method may raise ValueError and OSError."""

    def __init__(self, run_dir: Path) -> None:
        open_run(run_dir)  # A job that never started has a status, but nothing to roll back.
        self._run_dir = run_dir
        self._status = StatusReader(run_dir).read()
        config = config_of_run(run_dir)
        if config.megatron.why_no_hooks:
            raise ValueError(
                f"The job in {run_dir} cannot be rolled back, because everstep only restarts its "
                "command. Stop it, and have the script load an earlier checkpoint."
            )
        self._save = config.checkpoint.location if config.checkpoint.is_on else ""
        self._history = history = History(run_dir, self._save)
        self._launch = config
        self._config = self._with(history.update)
        self._saved = SavedStates(self._save, config.megatron.load, history)

    def show(self) -> None:
        """Print where the run can return to, and what it skips."""
        typer.echo(self._saved.choices())
        self._show_skips()

    def carry_out(self, request: RollbackRequested, keeps_updates: bool | None = None) -> ExitCode:
        """Roll the job back, and return the command's exit code.

        `keeps_updates` is what the user has said about the updates that the job goes back past.
        """
        self._check_skips(request.skips)
        with ExitStack() as locks:
            if is_stopped := self._lock_if_stopped(locks):
                self._change_files(request, keeps_updates)
        if not is_stopped:
            self._undo_while_running(request, keeps_updates)
            if not self._ask_controller(request):
                return ExitCode.UNANSWERED
        self._show_skips()
        return ExitCode.COMPLETED

    def _with(self, update: Mapping[str, Any] | None) -> RunConfig:
        """Return the settings of the run's last launch with this update."""
        settings = self._launch.model_dump(mode="json")
        return with_settings(self._launch, self._history.flags.kept(update, settings, settings))

    def _without_updates(self, iteration: int, keeps_updates: bool | None) -> RunConfig | None:
        """Return the job without the updates after `iteration`, or None if nothing is to be undone.

        Raises ValueError if there are such updates, and the user has not said what to do with them.
        """
        record = self._history.flags
        older = self._with(record.update_before(iteration))
        flags = changed_flags(older.script.arguments, self._config.script.arguments)
        code = record.code_since(iteration)
        if not (flags or code):
            return None
        changes = "; ".join((*flags, *code))
        if keeps_updates is None:
            restore = " First restore your files, since the job then runs the code on disk."
            raise ValueError(
                f"The job would return to iteration {iteration}, and has been updated since "
                f"({changes}). Add --keep-updates to repeat the iterations with these changes, or "
                f"--undo-updates to take them back.{restore if code else ''}"
            )
        typer.echo(f"{'Keeping' if keeps_updates else 'Undoing'} the later updates ({changes}).")
        if keeps_updates:
            return None
        # The other settings, such as parallel.min_replicas, do not change what the job trains.
        names = ARGUMENTS, "script.path", *BY_FLAGS
        return with_settings(self._config, {name: value_of(older, name) for name in names})

    def _undo_while_running(self, request: RollbackRequested, keeps_updates: bool | None) -> None:
        """Undo the later updates with another, whose first iterations the rollback abandons."""
        # Only the controller knows the snapshots in memory, and these are of the latest steps.
        checkpoints = self._saved.checkpoints() if self._save else {}
        saved = max((it for it in checkpoints if it <= request.step), default=None)
        iteration = request.step if saved is None or request.step > self._status.step else saved
        if (older := self._without_updates(iteration, keeps_updates)) is None:
            return
        # The iterations of that update displace those snapshots, and a refusal would come too late.
        if saved not in {*self._history.checkpoints, self._history.first_iteration}:
            raise ValueError(
                f"--to {request.step}: A running job can undo updates only with a checkpoint of "
                "its own up to that iteration, so nothing was changed. Stop the job to return to "
                f"any other saved state. {self._saved.choices()}"
            )
        path = older.script.path
        overrides = () if path == self._config.script.path else (f"script.path={json.dumps(path)}",)
        keeps_code = not (overrides or self._history.flags.code_since(iteration))
        undo = UpdateRequested(uuid4().hex[:8], older.script.arguments, True, overrides, keeps_code)
        code = update_job(RunningJob(self._run_dir), undo)
        if code is ExitCode.INTERRUPTED:
            raise KeyboardInterrupt
        if code is not ExitCode.COMPLETED:
            raise ValueError(
                "The updates could not be undone while the job runs, so it was not rolled back. "
                "Stop the job, and repeat the command."
            )

    def _check_skips(self, skips: tuple[Range, ...]) -> None:
        if skips and (why := self._config.megatron.why_not.skips):
            raise ValueError(f"--skip: This job cannot skip iterations, because {why}.")
        if skips and (last := skips[-1].stop) > (steps := self._config.train.steps):
            raise ValueError(f"--skip: The run has {steps} iterations, so it cannot skip {last}.")

    def _lock_if_stopped(self, locks: ExitStack) -> bool:
        """Return whether the job has ended or was killed, and if so keep it from starting."""
        run_dir = self._run_dir
        condition = self._status.condition
        has_launcher = (run_dir / LOCK).exists()
        # A job with its own etcd outlives its controllers, so there silence proves nothing.
        is_silent = condition is Condition.SILENT and (run_dir / "allocations").exists()
        if not (condition in ENDED or has_launcher or is_silent):
            return False
        try:
            if has_launcher:
                locks.enter_context(held(run_dir))
            if path_of(self._save).is_absolute() and path_of(self._save).is_dir():
                who = f"`everstep rollback` on {socket.gethostname()}"
                owner = Owner(self._save, f"rollback-{uuid4().hex[:8]}", who)
                locks.callback(owner.remove)
                owner.claim(typer.echo)
                locks.enter_context(owner.renewed())
        except (RunDirTaken, FolderTaken):
            if condition not in ENDED:
                return False
            raise ValueError(
                f"The job in {run_dir} is just starting or ending, or another run uses its --save. "
                "Try again in a moment, or give the directory of that run."
            ) from None
        return True

    def _ask_controller(self, request: RollbackRequested) -> bool:
        """Have the running job roll back, and return whether it has answered."""
        job = RunningJob(self._run_dir)
        answers = list[RollbackEntry]()
        trained = [0]

        def listen(entry: object) -> None:
            match entry:
                case RollbackRefusedEntry(request=request.id):
                    raise ValueError(self._refusal(request, entry.reason))
                case RollbackEntry(request=request.id):
                    answers.append(entry)
                case ResumedEntry():
                    trained.append(entry.generation)

        job.listener = listen
        job.request(request)
        if not _wait(job, lambda: answers):
            typer.echo("Repeat the command to roll back the stopped job.", err=True)
            return False
        typer.echo(_returns_to(answers[0].resume_step, request))
        if _wait(job, lambda: trained[-1] > answers[0].generation):
            typer.echo("It is training again.")
        if self._save and path_of(self._save, SKIPPED).is_dir():
            typer.echo(f"Abandoned checkpoints are in {path_of(self._save, SKIPPED)}.")
        return True

    def _refusal(self, request: RollbackRequested, reason: str) -> str:
        refusal = f"--to {request.step}: {reason}."
        # The controller may not know the checkpoints from before its run, and never gives up a
        # saved state for the initial weights.
        if self._save and request.step in (self._saved.beginning(), *self._saved.checkpoints()):
            return f"{refusal} To return there anyway, stop the job and repeat the command."
        return refusal

    def _change_files(self, request: RollbackRequested, keeps_updates: bool | None) -> None:
        """Journal the rollback as a controller would, and then carry it out in --save."""
        save = self._save
        history = self._history
        self._check_save()
        reached = max(self._status.step + 1, self._saved.newest())
        if request.step > reached:
            raise ValueError(
                f"--to {request.step}: The run has only reached iteration {reached}. "
                f"{self._saved.choices()}"
            )
        iteration = self._saved.newest_up_to(request.step)
        # The step in flight may have begun a checkpoint.
        abandoned = Range(iteration, reached + 1)
        self._journal(request, abandoned, self._without_updates(iteration, keeps_updates))
        skips = *history.skips, *request.skips
        for folder in roll_back(save, abandoned, skips, history.generation + 1):
            typer.echo(f"Moved aside: {folder}")
        typer.echo(f"{_returns_to(iteration, request)} Start it with its usual command.")
        if (tracked := tracked_iteration(save)) and tracked != iteration:
            typer.echo(f"That is a snapshot, so torchrun would resume from iteration {tracked}.")

    def _check_save(self) -> None:
        run_dir = self._run_dir.resolve()
        save = self._save
        if not save:
            raise ValueError("The job has stopped and has no --save, so it has no earlier state.")
        if not path_of(save).is_dir():
            raise ValueError(f"--save {save} is missing. Check that the storage is mounted.")
        _check_is_no_copy(run_dir, Path(save))

    def _journal(
        self, request: RollbackRequested, abandoned: Range, undone: RunConfig | None
    ) -> None:
        # The job's clock has stopped, and the time since is not the job's.
        at = self._history.last_at
        generation = self._history.generation
        first = abandoned.start
        last = abandoned.stop - 1
        ranges = [(part.start, part.stop - 1) for part in request.skips]
        entries: list[JournalEntry] = [
            UserRequestEntry(
                at=at, user=user_name(), command="rollback", subject=request.id, revision=0
            ),
            StepsCorruptEntry(at=at, generation=generation, step=first, last_step=last),
            RollbackEntry(
                at=at,
                generation=generation,
                step=last,
                data=ranges[0] if ranges else None,
                more_data=tuple(ranges[1:]),
                resume_step=first,
                request=request.id,
                reason="a user asked for it while the job was stopped",
            ),
        ]
        if undone is not None:
            fields = update_to(request.id, self._launch, undone).as_journaled()
            undo = UpdateAppliedEntry(at=at, generation=generation, step=first, **fields)
            entries.append(put_secrets_aside(self._run_dir, undo))
        LineFile(self._run_dir / JOURNAL).append(b"".join(map(encode_entry, entries)))

    def _show_skips(self) -> None:
        by_setting = (Range(step, step + 1) for step in self._config.data.leave_out)
        if skips := merged((*History(self._run_dir, self._save).skips, *by_setting)):
            ranges = (f"{it.start + 1}-{it.stop}" if len(it) > 1 else str(it.stop) for it in skips)
            typer.echo(f"Skipped iterations: {', '.join(ranges)}.")
            typer.echo(how_to_skip(self._config, skips))


def _check_is_no_copy(run_dir: Path, save: Path) -> None:
    """Raise ValueError if a folder with both was copied, so that `save` is the original's."""
    for here, there in product((run_dir, *run_dir.parents), (save, *save.parents)):
        original = there / run_dir.relative_to(here)
        own_save = here / save.relative_to(there)
        # Unlike `Path.exists`, this does not raise in a folder that the user may not enter.
        has_state = any(os.path.lexists(own_save / it) for it in (TRACKER, TRAIN_STATE, LAST_LOAD))
        if has_state and os.path.lexists(original / JOURNAL) and not original.samefile(run_dir):
            where = "" if own_save == run_dir.parent else ", in a new --run-dir"
            raise ValueError(
                f"{run_dir} is a copy of {original}, and still names the checkpoints in {save}. "
                f"First start the job with {own_save} as its --save and --load{where}."
            )


def _returns_to(iteration: int, request: RollbackRequested) -> str:
    why = f", its newest state up to {request.step}" if iteration != request.step else ""
    return f"The job returns to iteration {iteration}{why}."


def _wait(job: RunningJob, happened: Callable[[], object]) -> bool:
    """Show progress until `happened` is true. Return False if the job ends first."""
    began = time.monotonic()
    stats = job.stats
    while not job.wait(happened, PROGRESS_SECONDS):
        if job.is_over:
            typer.echo(f"The job has ended. {outcome_line(stats.condition, stats.reason)}")
            return False
        waited = duration(round(time.monotonic() - began))
        typer.echo(f"Waited {waited} so far. The job is {stats.condition}.")
    return True
