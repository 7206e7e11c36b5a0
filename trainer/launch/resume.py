"""What a job may go on from: the run in its directory, and the checkpoints at its location.

All of it is checked before a process starts. What was computed with other mathematics is never
mixed with the job's own, so each difference is refused, with both values and the remedy. How the
same numbers are computed may change, and the journal notes what did. `trainer.launch.new_stage`
decides about the settings that a training stage can change.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from msgspec import UNSET

from everstep.elastic.checkpoint.folder import Checkpoint, list_checkpoints
from everstep.elastic.checkpoint.manifest import (
    CheckpointId,
    NewerFormat,
    PendingRerunRecord,
    differences,
    newest_first,
    saved_tensors,
)
from everstep.elastic.checkpoint.node_directory import list_parts
from everstep.elastic.checkpoint.node_local import whole_checkpoints
from everstep.elastic.config.differences import differing
from everstep.elastic.launch.code import Code, changed_files
from everstep.elastic.launch.restart import Restart
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.data_order import merged
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.run_files.earlier_run import STAGES, EarlierRun, read_earlier
from everstep.elastic.run_files.run_dir import RunDirTaken, check_free
from everstep.health.formatting import counted
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.metadata import model_metadata
from everstep.trainer.model.resume_invariants import LEAVE_OUT, UNPADDED, VOCABULARY, changes_within
from everstep.trainer.model.revisions import REVISION, refusals, revised

MOST_DIFFERENCES: Final = 10
"""Tensors of a checkpoint that are shown to differ from the model's."""
KEEP_WEIGHTS: Final = (
    "To start a new run from the trained weights, with a new optimizer state, give it another "
    "--run-dir and set checkpoint.initial to this run's directory."
)
DRAW: Final = "initial_weights"
"""Among the settings in a journal: how the run draws them. Without it, tensor by tensor."""


class NotResumable(ValueError):
    """The job cannot go on from what is there; the message gives the remedy."""


class Unreadable(NotResumable):
    """Nobody knows whether there are checkpoints."""


@dataclass(frozen=True, slots=True)
class Resumable:
    """What is there: the run in the directory, and the checkpoints that the job may go back to,
    newest first, without those that it is to ignore. `is_chosen`: the user chose the newest one.

    `rolled_back_to` is the step that the same command went back to before, if the run is beyond it.

    `on_disks` are those that are whole on the disks of the nodes, if these are on this machine. On
    many hosts (`is_beside_job`) only the agents know them. `stage_notes` tell the user which
    training stages the job has.
    """

    earlier: EarlierRun | None = None
    checkpoints: tuple[Checkpoint, ...] = ()
    on_disks: frozenset[CheckpointId] = frozenset()
    ignored: tuple[str, ...] = ()
    is_chosen: bool = False
    rolled_back_to: int | None = None
    is_beside_job: bool = False
    stage_notes: tuple[str, ...] = ()

    @property
    def newest(self) -> CheckpointId | None:
        """The checkpoint that the job goes on from, wherever it is."""
        return next(iter(_known(self)), None)

    @property
    def steps_so_far(self) -> int:
        """How many steps the run has trained, without those that the user takes back."""
        saved = self.newest.step + 1 if self.newest else 0
        earlier = None if self.is_chosen else self.earlier
        return max(saved, earlier.committed_steps if earlier else 0)

    @property
    def next_step(self) -> int:
        """The latest step that the job may resume with. On many hosts only the journal knows what
        the nodes have on their disks."""
        unseen = _recorded_on_disks(self) if self.is_beside_job else ()
        saved = (
            each.step + 1 for each in (*_known(self), *unseen) if each.folder not in self.ignored
        )
        return min(max(saved, default=0), self.steps_so_far)

    @property
    def left_out(self) -> tuple[Range, ...]:
        """The data steps that no step takes any more."""
        known = self.earlier.left_out if self.earlier is not None else ()
        return (*known, *(self.checkpoints[0].manifest.left_out if self.checkpoints else ()))

    @property
    def unsettled(self) -> PendingRerunRecord | None:
        """What the run before left for this one to find out."""
        return self.checkpoints[0].manifest.unsettled if self.checkpoints else None

    @property
    def settings(self) -> list[Mapping[str, Any]]:
        """The mathematics that the newest checkpoint and the earlier run have stored."""
        of_run = [self.earlier.settings] if self.earlier and self.earlier.job else []
        return [*(each.manifest.settings for each in self.checkpoints[:1]), *of_run]

    def shaped(self, shape: JobShape) -> JobShape:
        """A job with what it takes over from the run before."""
        earlier = self.earlier
        return replace(
            shape,
            left_out=merged((*shape.left_out, *self.left_out)),
            unsettled=self.unsettled,
            draws_by_counters=earlier is None or earlier.job is None or DRAW in earlier.settings,
            # The setting came with the faster kernels, and every run since has stored it.
            keeps_kernels=any(REVISION not in each for each in self.settings),
        )

    def is_done(self, config: RunConfig) -> bool:
        """Whether the run has all steps that are asked for, and the user does not go back."""
        earlier = None if self.is_chosen else self.earlier
        return bool(earlier and earlier.completed and earlier.committed_steps >= config.train.steps)

    def restart(self, now: Mapping[str, Any], code: Code | None = None) -> Restart | None:
        """How the run goes on; None: there is none. `now` is its configuration, by section."""
        if self.earlier is None:
            return None
        entry = RestartEntry(
            committed_steps=self.earlier.committed_steps,
            checkpoint=self.newest.folder if self.newest else None,
            changed=dict(differing(self.earlier.config, now)),
            code=UNSET if code is None else code.digests,
            changed_code=UNSET if code is None else self.changed_code(code),
        )
        return Restart(self.earlier, entry)

    def changed_code(self, code: Code | None) -> list[str]:
        """The user's files that differ from those that the run last trained with."""
        before = self.earlier.code if self.earlier is not None else {}
        return changed_files(before, code.digests) if before and code else []

    def describe(self, run_dir: Path) -> str | None:
        """What was found, and with which step the job goes on; None: nothing was."""
        if self.earlier is not None:
            steps = counted(self.earlier.committed_steps, "committed step")
            there = f"{run_dir} has a run with {steps}"
        elif self.checkpoints:
            there = f"{self.checkpoints[0].location} has checkpoints"
        else:
            return None
        newest = self.newest
        if newest is None:
            return f"{there} and no checkpoint: it begins again with step 0"
        if self.rolled_back_to is not None:
            there += f", which went back to step {self.rolled_back_to} before"
        is_shared = newest in {each.manifest.id for each in self.checkpoints}
        where = "" if is_shared else " on the disks of its nodes"
        resumes = f"{there}: it goes on with step {newest.step + 1}, from {newest.folder}{where}"
        return "\n".join((resumes, *self.stage_notes))


def look(config: RunConfig, run_dir: Path, *, new: bool) -> Resumable:
    """Find what the job may go on from: the newest checkpoint, or that of checkpoint.from_step.

    `new`: nothing may be there. Raises NotResumable.
    """
    earlier = earlier_run(run_dir, new)
    found = _checkpoints(config, run_dir)
    if new and found:
        raise NotResumable(
            f"--new: {found[0].location} has checkpoints, such as {name(found[0])}; choose another "
            "checkpoint.location, or leave --new out to go on from there"
        )
    there = Resumable(earlier, found, _whole_on_disks(config, run_dir, earlier))
    goes_on, from_step = _newest(there, config), config.checkpoint.from_step
    if from_step is None:
        return goes_on
    if _is_beyond(goes_on, from_step):
        # Cluster managers repeat a command as it is.
        return replace(goes_on, rolled_back_to=from_step)
    return _chosen(there, from_step, config.checkpoint.under(run_dir).location)


def look_beside_job(config: RunConfig, run_dir: Path) -> Resumable:
    """Find the same for a controller, whose job may run already.

    Such a job needs neither its directory nor its location, so what cannot be read is left out; one
    that begins waits until it can be. Raises NotResumable for a checkpoint of a newer format, and
    for checkpoint.from_step, as controllers that start one by one may see different checkpoints.
    """
    if config.checkpoint.from_step is not None:
        raise NotResumable(
            f"checkpoint.from_step: {config.checkpoint.from_step}, but only `everstep run` goes "
            "back to a step; leave it out, and name the newer checkpoints in checkpoint.ignore"
        )
    return look_at_newest(config, run_dir)


def look_at_newest(config: RunConfig, run_dir: Path) -> Resumable:
    """As `look_beside_job`, whatever checkpoint.from_step says."""
    checkpoint = config.checkpoint.model_copy(update={"from_step": None})
    config = config.model_copy(update={"checkpoint": checkpoint})
    earlier: EarlierRun | None = None
    found: tuple[Checkpoint, ...] = ()
    with suppress(OSError):
        earlier = read_earlier(run_dir)
    with suppress(Unreadable):
        found = _checkpoints(config, run_dir)
    return _newest(Resumable(earlier, found, is_beside_job=True), config)


def as_begun(config: RunConfig, found: Resumable) -> RunConfig:
    """The job with what a run keeps from its start: its revision and its padded vocabulary."""
    return padded_as_before(revised(config, found.settings), found)


def padded_as_before(config: RunConfig, found: Resumable) -> RunConfig:
    """The job with the vocabulary that it was padded to at another tensor-parallel degree, as its
    checkpoints have these rows."""
    model, before = config.model, found.earlier.settings if found.earlier else {}
    if found.checkpoints:
        before = found.checkpoints[0].manifest.settings
    size, unit = before.get(VOCABULARY, 0), model.make_vocab_size_divisible_by
    multiples = (unit * degree for degree in range(1, (model.query_groups or 64) + 1) if unit)
    paddings = (-(-model.vocab_size // each) * each for each in multiples)
    if size not in paddings or size == config.vocabulary:
        return config
    # In revision 1, padding takes part in the softmax as token ids do.
    setting = "vocab_size" if config.train.revision == 1 else "padded_vocab_size"
    padded = model.model_copy(update={setting: size, "make_vocab_size_divisible_by": None})
    return config.model_copy(update={"model": padded})


def resume_errors(
    found: Resumable, config: RunConfig, settings: Mapping[str, Any], run_dir: Path
) -> Iterator[str]:
    """Why the job cannot go on from what is there. `settings` are those that change its
    mathematics."""
    earlier = found.earlier
    if config.train.revision > 1 and not config.model.is_plain:
        fields, layers = model_metadata(config).settings, config.model.transformer_impl
        yield from refusals(fields, layers, config.adapts_megatron_script)
    if earlier is not None and earlier.job not in (None, config.job):
        yield (
            f"{run_dir} has a run of job {earlier.job}, and this is job {config.job}; choose "
            "another --run-dir, or set job to that name"
        )
        return
    if (problem := _too_few_steps(found, config.train.steps, run_dir)) is not None:
        yield problem
    steps = found.steps_so_far
    lag = _lag(found.checkpoints[0], config) if found.checkpoints else 0
    if earlier is not None and (lines := _changed(_last_settings(earlier), settings, steps, lag)):
        head = f"{run_dir} has a run with other settings; choose another --run-dir, or:"
        yield "\n".join([head, *lines, KEEP_WEIGHTS] if found.newest else [head, *lines])
    elif found.checkpoints:
        yield from _foreign(found.checkpoints[0], config, settings)


def name(checkpoint: Checkpoint) -> str:
    """The name of a checkpoint, as `everstep checkpoint ls` prints it."""
    return checkpoint.manifest.id.folder


def _is_beyond(found: Resumable, step: int) -> bool:
    """Whether the run went back to `step` when it was started last, and has newer checkpoints."""
    earlier, newest = found.earlier, found.newest
    before = earlier.config.get("checkpoint", {}).get("from_step") if earlier else None
    return before == step and newest is not None and newest.step > step


def _chosen(there: Resumable, from_step: int, location: str) -> Resumable:
    """What is there, without all that is newer than the checkpoint of step `from_step`."""
    known = _known(there)
    chosen = next((each for each in known if each.step == from_step), None)
    if chosen is None:
        steps = ", ".join(dict.fromkeys(str(each.step) for each in known))
        raise NotResumable(
            f"--from-step {from_step}: there is no whole checkpoint of that step in {location} or "
            f"on the nodes' disks; there are {f'those of steps {steps}' if steps else 'none'}"
        )
    later = {each for each in {*known, *_recorded_on_disks(there)} if chosen.precedes(each)}
    return replace(_without(there, {each.folder for each in later}), is_chosen=True)


def _newest(there: Resumable, config: RunConfig) -> Resumable:
    """What is there, without the checkpoints that this run or the earlier one is to ignore."""
    earlier = there.earlier
    before = earlier.config.get("checkpoint", {}).get("ignore", ()) if earlier else ()
    folders = {each.folder for each in {*_known(there), *_recorded_on_disks(there)}}
    return _without(there, {*config.checkpoint.ignore, *before} & folders)


def _without(there: Resumable, ignored: set[str]) -> Resumable:
    return replace(
        there,
        checkpoints=tuple(each for each in there.checkpoints if name(each) not in ignored),
        on_disks=frozenset(each for each in there.on_disks if each.folder not in ignored),
        ignored=tuple(sorted(ignored)),
    )


def _known(there: Resumable) -> list[CheckpointId]:
    """All checkpoints that are there, newest first."""
    return newest_first({*(each.manifest.id for each in there.checkpoints), *there.on_disks})


def _recorded_on_disks(there: Resumable) -> frozenset[CheckpointId]:
    """What the journal says was whole on the disks of the nodes, on whichever hosts."""
    return there.earlier.on_disks if there.earlier is not None else frozenset()


def _whole_on_disks(
    config: RunConfig, run_dir: Path, earlier: EarlierRun | None
) -> frozenset[CheckpointId]:
    """The checkpoints of the earlier run that are whole on the disk of this machine, which has all
    nodes."""
    directory = config.checkpoint.under(run_dir).local.directory
    if earlier is not None and directory is not None:
        with suppress(OSError):  # Then the agents cannot use it either.
            return earlier.on_disks & whole_checkpoints(list_parts(directory).parts)
    return frozenset()


def earlier_run(run_dir: Path, new: bool) -> EarlierRun | None:
    """The run in a launcher's directory. `new`: there may be none. Raises NotResumable."""
    earlier: EarlierRun | None = None
    try:
        earlier = read_earlier(run_dir)
        if new or earlier is None:
            check_free(run_dir)
    except RunDirTaken as error:
        if earlier is None:
            raise NotResumable(str(error)) from None
        raise NotResumable(f"--new: {error}, or leave --new out to go on with it") from None
    except OSError as error:
        raise NotResumable(f"--run-dir {run_dir} cannot be read: {error.strerror}") from None
    return earlier


def _checkpoints(config: RunConfig, run_dir: Path) -> tuple[Checkpoint, ...]:
    location = config.checkpoint.under(run_dir).location
    try:
        return list_checkpoints(location)
    except NewerFormat as error:
        raise NotResumable(
            f"{error}; go on with the version that wrote it, or choose another checkpoint.location"
        ) from None
    except (OSError, ValueError, ImportError) as error:
        raise Unreadable(
            f"checkpoint.location: {location} cannot be read ({error}); choose another one"
        ) from None


def _too_few_steps(found: Resumable, steps: int, run_dir: Path) -> str | None:
    """Why the job cannot have so few `steps`; None: it can."""
    earlier = None if found.is_chosen else found.earlier
    if earlier is not None and earlier.committed_steps > steps:
        return (
            f"train.steps: {steps}, but the run in {run_dir} has committed "
            f"{earlier.committed_steps}; set it to that or more, or go back with --from-step, or "
            "choose another --run-dir"
        )
    if found.checkpoints and (done := found.checkpoints[0].manifest.step + 1) > steps:
        return (
            f"train.steps: {steps}, but {found.checkpoints[0].folder} has the state behind {done} "
            "steps; set it to that or more, or go back with --from-step, or choose another "
            "checkpoint.location"
        )
    return None


def _foreign(
    checkpoint: Checkpoint, config: RunConfig, settings: Mapping[str, Any]
) -> Iterator[str]:
    """Why the job cannot go on from this checkpoint."""
    parallel, manifest = config.parallel, checkpoint.manifest
    wanted = saved_tensors(
        model_metadata(config),
        parallel.pipeline,
        parallel.virtual_pipeline,
        parallel.sequence_parallel,
    )
    tensors = differences(manifest.tensors, wanted)
    if tensors:
        more = len(tensors) - MOST_DIFFERENCES
        shown = [*tensors[:MOST_DIFFERENCES], *([f"and {more} more"] if more > 0 else [])]
        what, remedy = "another model", "or set the model's sizes back. These tensors differ:"
        lines = [f"  {each}" for each in shown]
    else:
        what, remedy = "a run with other settings", "or:"
        # A branch of another job's run would remove the checkpoints that this one goes on from.
        steps = manifest.step + 1 if manifest.job == config.job else config.train.steps
        lines = _changed(manifest.settings, settings, steps, _lag(checkpoint, config))
    if lines:
        head = f"checkpoint.location: {checkpoint.folder} is of {what}; choose another location, "
        yield "\n".join([head + remedy, *lines])
    elif not config.checkpoint.is_on:
        yield (
            f"{checkpoint.location} has checkpoints, but a job that saves none cannot go on from "
            "them; set checkpoint.every_steps or checkpoint.every_seconds"
        )


def _last_settings(earlier: EarlierRun) -> Mapping[str, Any]:
    """The settings that a run began with, and the data steps that it left out last."""
    now = earlier.config.get("data", {}).get("leave_out")
    return {**earlier.settings, **({LEAVE_OUT: ", ".join(map(str, sorted({*now})))} if now else {})}


def _lag(checkpoint: Checkpoint, config: RunConfig) -> int:
    """By how many batches, rounded up, the data lags behind the steps of a checkpoint."""
    manifest, train = checkpoint.manifest, config.train
    if not isinstance(manifest.next_sample, int):
        return 0
    left = samples_before(train, manifest.step + 1) - manifest.next_sample
    return -(-left // train.global_batch_size)


def _changed(before: Mapping[str, Any], now: Mapping[str, Any], steps: int, lag: int) -> list[str]:
    """What to do about each setting that differs and would have changed the first `steps`, with
    both values."""
    lines = []
    for setting, (there, here) in changes_within(before, now, steps, lag).items():
        if setting == "data":
            has_paths = bool(now[STAGES]["sources"])
            lines.append(
                f"  give it the same data: they had {there}, and have {here} now"
                + "; the data of a new stage need another path" * has_paths
            )
        elif setting == VOCABULARY and UNPADDED in before:
            lines.append(f"  pad the vocabulary to {there} rows as before: it has {here} now")
        elif setting == UNPADDED:
            lines.append(f"  set model.vocab_size back to {there} token ids: it is {here} now")
        else:
            lines.append(f"  set {setting} back to {there}: it is {here} now")
    return lines
