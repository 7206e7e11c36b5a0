"""Finds the iteration and the checkpoint from which a job on Megatron's loop starts.

Once a run has saved a checkpoint in --save, the same command resumes from it. --load, --finetune
and --ckpt-step apply only to the run's first start. Megatron validates the flags that have changed
since, apart from the learning rate. The same command also keeps the changes of `everstep update`,
because Slurm and Kubernetes restart a job with the command that it was submitted with.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.checkpoint.megatron_tracker import (
    OWN_TRAIN_STATE,
    TRACKER,
    complete_iterations,
    folder_of,
    iterations,
    latest_iteration,
    tracked_iteration,
)
from everstep.elastic.checkpoint.retries import is_transient, retried
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.launch.code import Code
from everstep.elastic.launch.restart import Restart
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.command_shape import command_shape
from everstep.elastic.protocol.data_order import merged
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.updates import Update
from everstep.elastic.run_files.earlier_run import EarlierRun, read_earlier
from everstep.elastic.snapshots.files import newest_on_disk
from everstep.health.formatting import counted
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.megatron import LoadConfig, is_same_folder
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import updated, value_of, with_settings
from everstep.trainer.launch.megatron.history import History
from everstep.trainer.launch.resume import (
    NotResumable,
    Resumable,
    Unreadable,
    earlier_run,
    has_everstep_checkpoints,
)
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.model.megatron_checkpoints import looks_whole
from everstep.trainer.script.command_line import differences

_CHOOSES_SCHEDULE: Final = re.compile(r"--(override|use-checkpoint)-opt.param-scheduler")


@dataclass(frozen=True, slots=True)
class MegatronStart(Resumable):
    """The iteration and the checkpoint from which a job on Megatron's loop starts.

    `checkpoint` is the checkpoint in --save to resume from. `snapshot_on_disk` is an in-memory
    snapshot of the training state that was written to --save. Both are passed on in
    `MegatronRules`.
    """

    save: str = ""
    saved: int | None = None
    """The iteration of the latest checkpoint in `save`, if there is one."""
    iteration: int = 0
    """The iteration after which the job starts."""
    source: str = ""
    """The directory that the job loads, or an empty string if it loads nothing."""
    checkpoint: CheckpointId | None = None
    snapshot_on_disk: SnapshotId | None = None
    is_own_save: bool = False
    """Whether the checkpoints in `save` were written by the run in the run directory."""
    notes: tuple[str, ...] = ()
    """Sentences for the user about newer checkpoints that are ignored, and about `everstep update`.
    """
    update: Update | None = None
    """The `everstep update` that stays in effect when the run resumes."""
    skips: tuple[Range, ...] = ()
    """The steps that rollbacks have skipped."""
    abandoned: int = 0
    """The last iteration that a rollback abandoned, if the job was killed before finishing it."""

    @property
    def newest(self) -> CheckpointId | None:
        """The latest checkpoint or snapshot in --save."""
        if self.snapshot_on_disk is not None:
            return CheckpointId(self.snapshot_on_disk.step, self.snapshot_on_disk.generation)
        if self.is_own_save:
            return self.checkpoint
        return CheckpointId(self.saved - 1, 0) if self.saved else None

    def shaped(self, shape: JobShape) -> JobShape:
        """Add the job's starting point to `shape`, the description of the job for the controller.

        That is the first step, the checkpoint, the skips and the last `everstep update`.
        """
        assert shape.megatron is not None
        rules = replace(
            shape.megatron,
            first_step=self.iteration,
            saved=self.checkpoint,
            snapshot_on_disk=self.snapshot_on_disk,
            update=self.update,
            abandoned=self.abandoned,
        )
        return replace(shape, megatron=rules, left_out=merged((*shape.left_out, *self.skips)))

    def is_done(self, config: RunConfig) -> bool:
        """Return whether the run has completed its steps, allowing for any `everstep update`."""
        return Resumable.is_done(self, updated(config, self.update))

    def restart(self, now: Mapping[str, Any], code: Code | None = None) -> Restart | None:
        """Return the journal's record of this restart, with Megatron's name for the checkpoint."""
        if (restart := Resumable.restart(self, now, code)) is None:
            return None
        name = f"iter_{self.iteration:07}" if self.checkpoint else None
        name = self.snapshot_on_disk.folder if self.snapshot_on_disk else name
        entry = structs.replace(restart.entry, checkpoint=name)
        if self.update is not None:
            update = {"id": self.update.id, "settings": json.loads(self.update.settings)}
            entry = structs.replace(entry, update=update)
        return replace(restart, entry=entry)

    def describe(self, run_dir: Path) -> str | None:
        """Return a message that says where the job starts, or None if it starts from scratch."""
        how = f"It resumes after iteration {self.iteration}, from {self.source}."
        if not self.iteration:
            weights = f", with the weights in {self.source}" if self.source else ""
            how = f"It starts with the first iteration{weights}."
        how = " ".join((how, *self.notes))
        if self.earlier is not None:
            steps = counted(self.earlier.committed_steps, "committed step")
            return f"{run_dir} has a run with {steps}. {how}"
        return f"This is a new run. {how}" if self.source else None


class _NothingSaved(OSError):
    """Raised if nothing is left of what a run has saved, as when its storage is not mounted."""


def look_at_save(
    config: RunConfig, run_dir: Path, *, new: bool | None, seconds: float
) -> MegatronStart:
    """Find the iteration and the checkpoint from which the job starts. Raises NotResumable.

    With `new=True`, it is an error if `run_dir` already contains a run. The processes of a
    multi-node job pass `new=None`, because their job may already be running. I/O errors are
    retried for `seconds`.
    """
    earlier = None if new is None else earlier_run(run_dir, new, seconds)

    def look() -> MegatronStart:
        return _start(config, run_dir, read_earlier(run_dir) if new is None else earlier)

    def may_pass(error: OSError) -> bool:
        # A controller must not give up on a job that is training while its mount is away.
        return is_transient(error) or (new is None and isinstance(error, _NothingSaved))

    try:
        return retried(look, "Looking for the checkpoint to start from", seconds, may_pass)
    except _NothingSaved as error:
        raise Unreadable(str(error)) from None
    except OSError as error:
        remedy = ". Start the job again when the storage works." * is_transient(error)
        raise Unreadable(
            f"The run or its checkpoints in --save or --load cannot be read: {error}{remedy}"
        ) from None


def _start(config: RunConfig, run_dir: Path, earlier: EarlierRun | None) -> MegatronStart:
    """Return the job's first iteration and checkpoint, given the `earlier` run. Raises OSError."""
    load = config.megatron.load
    save = config.checkpoint.location if config.checkpoint.is_on else ""
    history = History(run_dir if earlier is not None else None, save)
    saved = _latest_in(save, history, is_bridge=config.megatron.bridge) if save else None
    abandoned = history.unfinished.stop if history.unfinished else 0
    found = MegatronStart(earlier, save=save, saved=saved, skips=history.skips, abandoned=abandoned)
    is_same_job = earlier is not None and earlier.job == config.job
    # If --load equals --save, the checkpoint may be the user's initial one.
    may_be_initial = is_same_folder(load.folder, save) and not (history.checkpoints or abandoned)
    if saved and is_same_job and not (may_be_initial and tracked_iteration(save)):
        found = _resumed(found, saved, history, load)
    else:
        iteration, source = _as_flags_say(load)
        found = replace(found, iteration=iteration, source=source)
    # Agents write a snapshot there if Megatron cannot save a checkpoint, or not in time.
    written = newest_on_disk(save, history.has_snapshot) if save else None
    if written is not None and written.step >= found.iteration:
        source = written.folder_in(save)
        found = replace(found, iteration=written.step + 1, source=source, snapshot_on_disk=written)
    if found.checkpoint or found.snapshot_on_disk:
        notes = (*found.notes, *_non_persistent(found, load), *_ignored_step(found, load))
        found = replace(found, notes=notes)
    elif save and _other_save(found, run_dir) is None and not found.is_done(config):
        _check_nothing_is_lost(found, history, run_dir)
    if earlier is not None and history.update is not None:
        found = _with_update(found, config, earlier.config, history.update)
    elif earlier is not None and (found.checkpoint or found.snapshot_on_disk):
        _check_learning_rate(earlier.config.get("script", {}).get("arguments", ()), config)
    return found


def _latest_in(save: str, history: History, *, is_bridge: bool) -> int | None:
    """Return the iteration in the tracker or, if that is lost, the run's newest. Raises OSError."""
    if (tracked := tracked_iteration(save)) is not None:
        return tracked
    if not history.generation and not history.checkpoints:
        return latest_iteration(save)
    journaled = history.checkpoints.keys() & iterations(save)
    # The tracker is also missing if the run's first save was cut short, at any of its files.
    ended = complete_iterations(save)
    if is_bridge:
        ended = [number for number in ended if (folder_of(save, number) / OWN_TRAIN_STATE).exists()]
    return max((*journaled, _newest_whole(save, ended) or 0)) or None


def _newest_whole(save: str, among: list[int]) -> int | None:
    return next((number for number in among[::-1] if looks_whole(folder_of(save, number))), None)


def _check_nothing_is_lost(found: MegatronStart, history: History, run_dir: Path) -> None:
    """Raise an error if a job that starts as its flags say would give up what the run has saved."""
    earlier, save = found.earlier, found.save
    anew = "To start again from the initial weights, choose another --save and --run-dir."
    if found.is_own_save:
        if not found.iteration and (earlier is None or earlier.has_saved):
            raise NotResumable(f"All checkpoints in {save} may have corrupt weights. {anew}")
    elif earlier is not None and earlier.has_saved and iterations(Path(save, SKIPPED)):
        if not found.iteration:
            raise NotResumable(
                f"The run has abandoned all its checkpoints, which are in {save}/{SKIPPED}. To "
                f"start again from the initial weights, run `everstep rollback {run_dir} --to 0`."
            )
    elif earlier is not None and earlier.has_saved:
        raise _NothingSaved(
            f"The run in {run_dir} has saved its state, but {save} has none of it. Check that the "
            f"storage is mounted. {anew}"
        )
    elif earlier and earlier.committed_steps and history.first_iteration and not found.source:
        raise _NothingSaved(
            f"The run in {run_dir} began after iteration {history.first_iteration}, but --load has "
            f"no checkpoint. Check that the storage is mounted. {anew}"
        )
    elif found.saved is None and not earlier and (there := _newest_whole(save, iterations(save))):
        raise NotResumable(
            f"{save} has a directory for iteration {there}, but no {TRACKER}. Write the "
            f"iteration of the newest complete checkpoint into that file. {anew}"
        )


def _ignored_step(found: MegatronStart, load: LoadConfig) -> Iterator[str]:
    """Yield a note if a resume ignores --ckpt-step."""
    if load.step and load.step != found.iteration:
        yield (
            f"--ckpt-step {load.step} is ignored, because it applies only to a run's first start. "
            "To return to an earlier iteration, use `everstep rollback`."
        )


def _check_learning_rate(before: Sequence[str], config: RunConfig) -> None:
    """Raise NotResumable if the learning rate has changed, and no flag says which rate applies.

    Megatron would fail to load every checkpoint, with an error that names no flag.
    """
    if any(map(_CHOOSES_SCHEDULE.fullmatch, config.script.arguments)):
        return
    for name, old, new in differences(before, config.script.arguments):
        # Megatron uses the last value of a repeated flag.
        old, new = ((values or "0").split(", ")[-1].split()[0] for values in (old, new))
        if name in ("--lr", "--min-lr") and float(old) != float(new):
            raise NotResumable(
                f"{name} has changed from {old} to {new} since the run's last start. Add "
                "--override-opt-param-scheduler to the script's flags to resume with the new rate."
            )


def _with_update(
    found: MegatronStart, config: RunConfig, before: Mapping[str, Any], last: Mapping[str, Any]
) -> MegatronStart:
    """Carry the run's most recent `everstep update` over to a restart of the job.

    Returns the job's starting point (`found`) with that update (`last`) added. `before` has the
    settings of the run's previous start. Settings that the user has changed since then take
    precedence over the update. Raises NotResumable.
    """

    def is_as_before(name: str) -> bool:
        section, setting = name.split(".")
        return bool(before.get(section, {}).get(setting) == value_of(config, name))

    if not (is_as_before("script.path") and is_as_before("script.arguments")):
        note = (
            f"The command has changed since update {last['id']}, so the job runs without that "
            "update."
        )
        return replace(found, notes=(*found.notes, note))
    settings = {name: value for name, value in last["settings"].items() if is_as_before(name)}
    try:
        new = with_settings(config, settings)
    except ValueError as error:
        raise NotResumable(
            f"The run's update {last['id']} does not fit this job. Start the job with the script's "
            f"updated arguments instead.\n{error}"
        ) from None
    update = Update(last["id"], json.dumps(settings), command_shape(job_shape(new)))
    changes = ", ".join(map(str, differences(config.script.arguments, new.script.arguments)))
    note = f"The run keeps update {update.id}{f' ({changes})' if changes else ''}."
    return replace(found, update=update, notes=(*found.notes, note))


def _resumed(found: MegatronStart, saved: int, history: History, load: LoadConfig) -> MegatronStart:
    """Return the iteration and the checkpoint from which a run resumes. Raises OSError.

    `saved` is the iteration in Megatron's tracker file. That checkpoint is skipped if a rollback
    has abandoned it.
    """
    found, sound = replace(found, is_own_save=True), [saved]
    if history.is_corrupt(saved):
        note = (
            f"The checkpoint of iteration {saved} is not loaded, because a rollback has "
            "abandoned it."
        )
        found = replace(found, notes=(note,))
        older = history.sound_before(saved)
        sound = [number for number in older if Path(found.save, f"iter_{number:07}").is_dir()]
    if sound:
        checkpoint = history.checkpoint_of(max(sound))
        return replace(found, iteration=max(sound), source=found.save, checkpoint=checkpoint)
    if is_same_folder(load.folder, found.save):
        # The ranks then load what they loaded at the run's first start.
        first = history.first_iteration
        return replace(found, iteration=first, source=found.save if first else "")
    iteration, source = _as_flags_say(load)
    return replace(found, iteration=iteration, source=source)


def _non_persistent(found: MegatronStart, load: LoadConfig) -> Iterator[str]:
    """Yield a note if a global non-persistent checkpoint is newer than the job's starting point."""
    is_of_load = load.non_persistent in (None, f"{load.folder}/non_persistent")
    folder = f"{found.save}/non_persistent" if is_of_load else str(load.non_persistent)
    with suppress(OSError):
        if (iteration := latest_iteration(folder) or 0) > found.iteration:
            yield f"The non-persistent checkpoint of iteration {iteration} in {folder} is not used."


def start_problems(found: MegatronStart, config: RunConfig, run_dir: Path) -> Iterator[str]:
    """Yield the reasons why the job cannot start with this run directory and --save."""
    earlier, load = found.earlier, config.megatron.load.folder
    if earlier is not None and earlier.job not in (None, config.job):
        yield (
            f"{run_dir} has a run of job {earlier.job}, but this is job {config.job}. Choose "
            f"another --run-dir, or set job to {earlier.job}."
        )
    elif (other := _other_save(found, run_dir)) is not None:
        before, now = (f"--save {path}" if path else "no --save" for path in (other, found.save))
        yield (
            f"{run_dir} has a run with {before}, but this job has {now}. Choose another --run-dir. "
            "To continue from checkpoints that were moved, also give --load."
        )
    elif not found.is_own_save and has_everstep_checkpoints(found.save):
        yield (
            f"--save {found.save} has checkpoints of everstep's loop, which Megatron cannot load. "
            "Give --loop everstep to resume from them, or choose another --save."
        )
    elif found.snapshot_on_disk is not None and (earlier is None or earlier.job is None):
        yield (
            f"{found.source} has the latest snapshot of a run that is not in {run_dir}. Give that "
            "run's --run-dir, remove the snapshot, or choose another --save."
        )
    elif not (found.saved is None or found.is_own_save or is_same_folder(load, found.save)):
        yield (
            f"--save {found.save} has a checkpoint of iteration {found.saved}, which this new run "
            f"would not load and may overwrite. Give --load {found.save} to resume from it, or "
            "choose another --save."
        )


def _other_save(found: MegatronStart, run_dir: Path) -> str | None:
    """Return the run's previous --save directory if the flag has changed, and otherwise None.

    An empty string means that the run had no --save before.
    """
    earlier = found.earlier
    if earlier is None or not earlier.committed_steps or "checkpoint" not in earlier.config:
        return None
    location = str(earlier.config["checkpoint"].get("location", ""))
    before = location if Path(location).is_absolute() else ""
    if not (before and found.save):
        return None if before == found.save else before
    # A run directory inside --save was moved together with the checkpoints.
    is_moved = is_same_folder(str(run_dir.absolute().parent), found.save)
    return None if is_moved or is_same_folder(before, found.save) else before


def _as_flags_say(load: LoadConfig) -> tuple[int, str]:
    """Return the starting iteration and the checkpoint directory that Megatron's flags select."""
    source, latest = load.folder or "", latest_iteration(load.folder) if load.folder else None
    if latest is None and load.pretrained:
        return load.iteration or 0, load.pretrained
    latest = load.step if load.step and source else latest
    other = latest_iteration(load.non_persistent) if source and load.non_persistent else None
    if other is not None and other >= (latest or 0):
        source, latest = load.non_persistent or "", other
    if latest is None:
        return 0, ""
    if load.iteration is not None:
        return load.iteration, source
    return 0 if load.finetune else latest, source
