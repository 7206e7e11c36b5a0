"""Finds the run and the checkpoints that a job can resume from, and checks that they fit it.

All checks happen before a process starts. A run never mixes steps that were computed with different
settings, if those settings determine the training result. Each such difference is refused, with
both values and the remedy. Settings that affect only how the same result is computed may change,
and the journal records them. `new_stage` handles the settings that a training stage can change.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from everstep.elastic.checkpoint.folder import Checkpoint, list_checkpoints
from everstep.elastic.checkpoint.manifest import (
    CheckpointId,
    NewerFormat,
    PendingRerunRecord,
    differences,
    newest_first,
    saved_tensors,
)
from everstep.elastic.checkpoint.node_directory import list_local_checkpoints
from everstep.elastic.checkpoint.node_local import complete_checkpoints
from everstep.elastic.checkpoint.retries import retried
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.data_order import merged
from everstep.elastic.run_files.earlier_run import STAGES, EarlierRun, read_earlier
from everstep.health.formatting import counted
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.resume import (
    BRIEF_SECONDS,
    NotResumable,
    Resumable,
    Unreadable,
    earlier_run,
)
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.model.resume_invariants import (
    LEAVE_OUT,
    UNPADDED,
    VOCABULARY,
    changes_within,
)
from everstep.trainer.own_loop.model.revisions import REVISION, refusals, revised

MAX_DIFFERENCES: Final = 10
"""The most tensors to list when a checkpoint's tensors differ from the model's."""
KEEP_WEIGHTS: Final = (
    "To start a new run from the trained weights, with a new optimizer state, give it another "
    "--run-dir and set checkpoint.initial to this run's directory."
)
DRAW: Final = "initial_weights"
"""The key in a journal's settings that says how the run generates its initial weights. Runs without
this key generate them tensor by tensor."""


@dataclass(frozen=True, slots=True)
class OwnStart(Resumable):
    """The earlier run and the checkpoints that a job on everstep's loop can resume from."""

    checkpoints: tuple[Checkpoint, ...] = ()
    """The checkpoints in shared storage, newest first, without the ignored ones."""
    on_disks: frozenset[CheckpointId] = frozenset()
    """The complete node-local checkpoints, if all nodes are on this machine."""
    is_chosen: bool = False
    """Whether the user chose the newest of these checkpoints with --from-step."""
    rolled_back_to: int | None = None
    """The --from-step that an earlier start already rolled back to, if the run has since trained
    beyond that step."""
    is_multi_node: bool = False
    """Whether the job may have other hosts, so that only agents know the node-local checkpoints."""
    stage_notes: tuple[str, ...] = ()
    """Lines that tell the user which training stages the job has."""

    @property
    def newest(self) -> CheckpointId | None:
        """The checkpoint that the job resumes from, whether shared or node-local."""
        return next(iter(_known(self)), None)

    @property
    def steps_so_far(self) -> int:
        """The number of steps that the run has trained, without those that the user rolls back."""
        saved = self.newest.step + 1 if self.newest else 0
        earlier = None if self.is_chosen else self.earlier
        return max(saved, earlier.committed_steps if earlier else 0)

    @property
    def next_step(self) -> int:
        """An upper bound on the step at which the job resumes.

        A multi-node job cannot list the checkpoints on other nodes' disks, so it takes them from
        the run's event log.
        """
        unseen = _recorded_on_disks(self) if self.is_multi_node else ()
        steps = (
            saved.step + 1 for saved in (*_known(self), *unseen) if saved.folder not in self.ignored
        )
        return min(max(steps, default=0), self.steps_so_far)

    @property
    def left_out(self) -> tuple[Range, ...]:
        """The ranges of global batches in the data order that the run skips."""
        known = self.earlier.left_out if self.earlier is not None else ()
        return (*known, *(self.checkpoints[0].manifest.left_out if self.checkpoints else ()))

    @property
    def pending_rerun(self) -> PendingRerunRecord | None:
        """The step with a suspicious result that the resumed job must rerun on other GPUs.

        The previous job ended because of that step. The value is None if there is no such step.
        """
        return self.checkpoints[0].manifest.pending_rerun if self.checkpoints else None

    @property
    def settings(self) -> list[Mapping[str, Any]]:
        """The recorded settings that determine the training result.

        The list has one entry from the newest checkpoint and one from the earlier run, if they
        exist.
        """
        of_run = [self.earlier.settings] if self.earlier and self.earlier.job else []
        return [*(checkpoint.manifest.settings for checkpoint in self.checkpoints[:1]), *of_run]

    def shaped(self, shape: JobShape) -> JobShape:
        """Return the `JobShape` with the values that a resumed job inherits from its run.

        These are the skipped batches, any suspicious step that must still be rerun, the method of
        weight initialization and the choice of kernels.
        """
        earlier = self.earlier
        return replace(
            shape,
            left_out=merged((*shape.left_out, *self.left_out)),
            pending_rerun=self.pending_rerun,
            draws_by_counters=earlier is None or earlier.job is None or DRAW in earlier.settings,
            # The setting came with the faster kernels, and every run since has stored it.
            keeps_kernels=any(REVISION not in settings for settings in self.settings),
        )

    def is_done(self, config: RunConfig) -> bool:
        """Return whether the run has completed all requested steps, with no rollback requested."""
        return not self.is_chosen and Resumable.is_done(self, config)

    def describe(self, run_dir: Path) -> str | None:
        """Return a message that says where the job resumes, or None if it does not resume."""
        if self.earlier is not None:
            steps = counted(self.earlier.committed_steps, "committed step")
            there = f"{run_dir} has a run with {steps}"
        elif self.checkpoints:
            there = f"{self.checkpoints[0].location} has checkpoints"
        else:
            return None
        newest = self.newest
        if newest is None:
            return f"{there} and no checkpoint. The job starts again at step 0."
        if self.rolled_back_to is not None:
            there += f", which was rolled back to step {self.rolled_back_to} earlier"
        is_shared = newest in {checkpoint.manifest.id for checkpoint in self.checkpoints}
        where = "" if is_shared else " on the local disks of its nodes"
        resumes = (
            f"{there}. The job resumes at step {newest.step + 1}, from {newest.folder}{where}."
        )
        return "\n".join((resumes, *self.stage_notes))


def look(config: RunConfig, run_dir: Path, *, new: bool) -> OwnStart:
    """Find the checkpoint to resume from: the newest one, or that of checkpoint.from_step.

    If `new` is true, there must be neither a run nor a checkpoint. Raises NotResumable.
    """
    seconds = config.checkpoint.timeout_seconds
    earlier = earlier_run(run_dir, new, seconds)
    found = _checkpoints(config, run_dir, seconds)
    if new and found:
        raise NotResumable(
            f"--new: {found[0].location} already has checkpoints, such as {name(found[0])}. Choose "
            "another checkpoint.location, or remove --new to resume from them."
        )
    there = OwnStart(earlier, found, _whole_on_disks(config, run_dir, earlier))
    if earlier and earlier.has_saved and not (there.newest or there.is_done(config)):
        raise NotResumable(
            f"The run in {run_dir} has saved checkpoints, but "
            f"{config.checkpoint.under(run_dir).location} has no complete one. Check that the "
            "storage is mounted. To start again from the initial weights, choose another --run-dir."
        )
    latest, from_step = _newest(there, config), config.checkpoint.from_step
    if from_step is None:
        return latest
    if _is_beyond(latest, from_step):
        # Cluster managers repeat a command unchanged, so it must not roll back a second time.
        return replace(latest, rolled_back_to=from_step)
    return _chosen(there, from_step, config.checkpoint.under(run_dir).location)


def look_for_multi_node(config: RunConfig, run_dir: Path) -> OwnStart:
    """Find the checkpoint to resume from, for a process of a job that may already be running.

    A running job needs neither its directory nor its checkpoint location, so anything unreadable is
    ignored. A starting job waits until they are readable. Raises NotResumable for a checkpoint of a
    newer format. Also raises it for checkpoint.from_step, because controllers that start at
    different times may see different checkpoints.
    """
    if config.checkpoint.from_step is not None:
        raise NotResumable(
            "checkpoint.from_step: Only `everstep run` can roll back to step "
            f"{config.checkpoint.from_step}. Remove this setting, and list the newer checkpoints "
            "in checkpoint.ignore instead."
        )
    return look_at_newest(config, run_dir)


def look_at_newest(config: RunConfig, run_dir: Path) -> OwnStart:
    """Find the newest readable checkpoint and the earlier run, ignoring checkpoint.from_step."""
    checkpoint = config.checkpoint.model_copy(update={"from_step": None})
    config = config.model_copy(update={"checkpoint": checkpoint})
    earlier: EarlierRun | None = None
    found: tuple[Checkpoint, ...] = ()
    seconds = min(BRIEF_SECONDS, checkpoint.timeout_seconds)
    with suppress(OSError):
        earlier = retried(partial(read_earlier, run_dir), f"Reading {run_dir}", seconds)
    with suppress(Unreadable):
        found = _checkpoints(config, run_dir, seconds)
    return _newest(OwnStart(earlier, found, is_multi_node=True), config)


def as_begun(config: RunConfig, found: OwnStart) -> RunConfig:
    """Return `config` with `train.revision` and the padded vocabulary size of the resumed run."""
    return padded_as_before(revised(config, found.settings), found)


def padded_as_before(config: RunConfig, found: OwnStart) -> RunConfig:
    """Return the job with the earlier run's padded vocabulary size, even at another TP degree.

    The size must stay the same, because the run's checkpoints have that many embedding rows.
    """
    model, before = config.model, found.earlier.settings if found.earlier else {}
    if found.checkpoints:
        before = found.checkpoints[0].manifest.settings
    size, unit = before.get(VOCABULARY, 0), model.make_vocab_size_divisible_by
    multiples = (unit * degree for degree in range(1, (model.query_groups or 64) + 1) if unit)
    paddings = (-(-model.vocab_size // multiple) * multiple for multiple in multiples)
    if size not in paddings or size == config.vocabulary:
        return config
    # In revision 1, padding takes part in the softmax as token ids do.
    setting = "vocab_size" if config.train.revision == 1 else "padded_vocab_size"
    padded = model.model_copy(update={setting: size, "make_vocab_size_divisible_by": None})
    return config.model_copy(update={"model": padded})


def resume_errors(
    found: OwnStart, config: RunConfig, settings: Mapping[str, Any], run_dir: Path
) -> Iterator[str]:
    """Yield the reasons why the job cannot resume from the earlier run and checkpoints in `found`.

    `settings` has the job's settings that determine the training result.
    """
    earlier = found.earlier
    if config.train.revision > 1 and not config.model.is_plain:
        fields, layers = model_metadata(config).settings, config.model.transformer_impl
        yield from refusals(fields, layers, config.adapts_megatron_script)
    if earlier is not None and earlier.job not in (None, config.job):
        yield (
            f"{run_dir} has a run of job {earlier.job}, but this is job {config.job}. Choose "
            f"another --run-dir, or set job to {earlier.job}."
        )
        return
    if (problem := _too_few_steps(found, config.train.steps, run_dir)) is not None:
        yield problem
    steps = found.steps_so_far
    lag = _lag(found.checkpoints[0], config) if found.checkpoints else 0
    if earlier is not None and (
        lines := _changed(config, _last_settings(earlier), settings, steps, lag)
    ):
        head = (
            f"{run_dir} has a run with other settings. Choose another --run-dir, or undo these "
            "changes:"
        )
        yield "\n".join([head, *lines, KEEP_WEIGHTS] if found.newest else [head, *lines])
    elif found.checkpoints:
        yield from _foreign(found.checkpoints[0], config, settings)


def name(checkpoint: Checkpoint) -> str:
    """Return the name of a checkpoint, as `everstep checkpoint ls` prints it."""
    return checkpoint.manifest.id.folder


def _is_beyond(found: OwnStart, step: int) -> bool:
    """Return whether the run has already rolled back to `step` and saved a later checkpoint.

    Only a rollback that the run's previous start requested counts.
    """
    earlier, newest = found.earlier, found.newest
    before = earlier.config.get("checkpoint", {}).get("from_step") if earlier else None
    return before == step and newest is not None and newest.step > step


def _chosen(there: OwnStart, from_step: int, location: str) -> OwnStart:
    """Drop the checkpoints after `from_step` from the candidates, so that the run rolls back."""
    known = _known(there)
    chosen = next((saved for saved in known if saved.step == from_step), None)
    if chosen is None:
        steps = ", ".join(dict.fromkeys(str(saved.step) for saved in known))
        remedy = f"Choose one of these steps: {steps}." if steps else "There are no checkpoints."
        raise NotResumable(
            f"--from-step {from_step}: There is no complete checkpoint of that step in {location} "
            f"or on the nodes' disks. {remedy}"
        )
    later = {saved for saved in {*known, *_recorded_on_disks(there)} if chosen.precedes(saved)}
    return replace(_without(there, {saved.folder for saved in later}), is_chosen=True)


def _newest(there: OwnStart, config: RunConfig) -> OwnStart:
    """Exclude the checkpoints listed in the setting checkpoint.ignore from those to resume from.

    Checkpoints that were listed there at the run's previous start are excluded too.
    """
    earlier = there.earlier
    before = earlier.config.get("checkpoint", {}).get("ignore", ()) if earlier else ()
    folders = {saved.folder for saved in {*_known(there), *_recorded_on_disks(there)}}
    return _without(there, {*config.checkpoint.ignore, *before} & folders)


def _without(there: OwnStart, ignored: set[str]) -> OwnStart:
    return replace(
        there,
        checkpoints=tuple(
            checkpoint for checkpoint in there.checkpoints if name(checkpoint) not in ignored
        ),
        on_disks=frozenset(saved for saved in there.on_disks if saved.folder not in ignored),
        ignored=tuple(sorted(ignored)),
    )


def _known(there: OwnStart) -> list[CheckpointId]:
    """Return all shared and node-local checkpoints, newest first."""
    return newest_first(
        {*(checkpoint.manifest.id for checkpoint in there.checkpoints), *there.on_disks}
    )


def _recorded_on_disks(there: OwnStart) -> frozenset[CheckpointId]:
    """Return the node-local checkpoints that the journal records as complete, on any hosts."""
    return there.earlier.on_disks if there.earlier is not None else frozenset()


def _whole_on_disks(
    config: RunConfig, run_dir: Path, earlier: EarlierRun | None
) -> frozenset[CheckpointId]:
    """Return the earlier run's complete node-local checkpoints, if this machine has all nodes."""
    directory = config.checkpoint.under(run_dir).local.directory
    if earlier is not None and directory is not None:
        with suppress(OSError):  # Then the agents cannot use it either.
            return earlier.on_disks & complete_checkpoints(list_local_checkpoints(directory).parts)
    return frozenset()


def _checkpoints(config: RunConfig, run_dir: Path, seconds: float) -> tuple[Checkpoint, ...]:
    location = config.checkpoint.under(run_dir).location
    try:
        return retried(partial(list_checkpoints, location), f"Reading {location}", seconds)
    except NewerFormat as error:
        raise NotResumable(
            f"The job cannot resume, because {error}. Use the version that wrote the checkpoint, "
            "or choose another checkpoint.location."
        ) from None
    except (OSError, ValueError, ImportError) as error:
        raise Unreadable(
            f"checkpoint.location: {location} cannot be read ({error}). Start the job again when "
            "the storage works, or choose another location."
        ) from None


def _too_few_steps(found: OwnStart, steps: int, run_dir: Path) -> str | None:
    """Return an error if the run or its checkpoint is already past `steps`, and otherwise None."""
    earlier = None if found.is_chosen else found.earlier
    if earlier is not None and earlier.committed_steps > steps:
        return (
            f"train.steps: The value is {steps}, but the run in {run_dir} has committed "
            f"{earlier.committed_steps} steps. Set it to at least that, roll back with "
            "--from-step, or choose another --run-dir."
        )
    if found.checkpoints and (done := found.checkpoints[0].manifest.step + 1) > steps:
        return (
            f"train.steps: The value is {steps}, but {found.checkpoints[0].folder} was saved after "
            f"{done} steps. Set it to at least that, roll back with --from-step, or choose another "
            "checkpoint.location."
        )
    return None


def _foreign(
    checkpoint: Checkpoint, config: RunConfig, settings: Mapping[str, Any]
) -> Iterator[str]:
    """Yield the reasons why the job cannot resume from `checkpoint`."""
    parallel, manifest = config.parallel, checkpoint.manifest
    wanted = saved_tensors(
        model_metadata(config),
        parallel.pipeline,
        parallel.virtual_pipeline,
        parallel.sequence_parallel,
    )
    tensors = differences(manifest.tensors, wanted)
    if tensors:
        more = len(tensors) - MAX_DIFFERENCES
        shown = [*tensors[:MAX_DIFFERENCES], *([f"and {more} more"] if more > 0 else [])]
        what, remedy = "another model", "or restore the model's sizes. These tensors differ:"
        lines = [f"  {line}" for line in shown]
    else:
        what, remedy = "a run with other settings", "or undo these changes:"
        # A branch of another job's run would remove the checkpoints that it resumes from.
        steps = manifest.step + 1 if manifest.job == config.job else config.train.steps
        lines = _changed(config, manifest.settings, settings, steps, _lag(checkpoint, config))
    if lines:
        head = (
            f"checkpoint.location: {checkpoint.folder} belongs to {what}. Choose another location, "
        )
        yield "\n".join([head + remedy, *lines])
    elif not config.checkpoint.is_on:
        yield (
            f"{checkpoint.location} has checkpoints, but a job that saves none cannot resume from "
            "them. Set checkpoint.every_steps or checkpoint.every_seconds."
        )


def _last_settings(earlier: EarlierRun) -> Mapping[str, Any]:
    """Return the settings that a run began with, and its latest value of data.leave_out."""
    now = earlier.config.get("data", {}).get("leave_out")
    return {**earlier.settings, **({LEAVE_OUT: ", ".join(map(str, sorted({*now})))} if now else {})}


def _lag(checkpoint: Checkpoint, config: RunConfig) -> int:
    """Return by how many global batches, rounded up, a checkpoint's data position lags its step.

    The position lags if earlier steps ran smaller batches and deferred the remaining samples.
    """
    manifest, train = checkpoint.manifest, config.train
    if not isinstance(manifest.next_sample, int):
        return 0
    left = samples_before(train, manifest.step + 1) - manifest.next_sample
    return -(-left // train.global_batch_size)


def _changed(
    config: RunConfig, before: Mapping[str, Any], now: Mapping[str, Any], steps: int, lag: int
) -> list[str]:
    """Return a message for each changed setting that would have affected the first `steps` steps.

    Each message has the old value, the new value and the remedy.
    """
    lines = []
    for setting, (there, here) in changes_within(before, now, steps, lag).items():
        if setting == "data":
            has_paths = bool(now[STAGES]["sources"])
            lines.append(
                f"  The dataset differs from the one that the run started with (then: {there}; "
                f"now: {here}). Use the same data."
                + " Put the data of a new stage at another path." * has_paths
                + " Megatron shuffles it by --seed and --train-iters."
                * config.adapts_megatron_script
            )
        elif setting == VOCABULARY and UNPADDED in before:
            lines.append(f"  Pad the vocabulary to {there} rows as before. It has {here} now.")
        elif setting == UNPADDED:
            lines.append(f"  Set model.vocab_size back to {there} token IDs. It is {here} now.")
        else:
            lines.append(f"  Set {setting} back to {there}. It is {here} now.")
    return lines
