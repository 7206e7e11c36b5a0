"""Makes Megatron load what the plan names, and keeps --save consistent with that state."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Final, TypeVar
from zlib import crc32

from everstep.elastic.checkpoint.megatron_tracker import (
    complete_iterations,
    folder_of,
    has_release,
    mend_tracker,
    point_tracker_at,
    tracked_iteration,
)
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.checkpoint.retries import IN_RANK_SECONDS, StorageUnreadable, retried
from everstep.elastic.checkpoint.skipped import (
    NON_PERSISTENT,
    keep_as_release,
    set_aside,
    set_non_persistent_aside,
)
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.rollbacks import roll_back
from everstep.ntp.layout.ranges import Range
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.features.checkpoints.checkpointing.bridge_loads import BridgeLoads
from everstep.trainer.features.checkpoints.checkpointing.loads import Folders, MegatronLoads
from everstep.trainer.features.checkpoints.load_errors import diagnosed
from everstep.trainer.features.checkpoints.load_record import Loaded, is_by_flags, record_load
from everstep.trainer.features.checkpoints.save_files.repeated_saves import Seals
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.features.steps.loop import CheckpointUnusable
from everstep.trainer.hooks import hooks
from everstep.trainer.script.torchrun_flags import how_to_skip
from everstep.trainer.votes.votes import Votes

T = TypeVar("T")
MAX_VERIFIERS: Final = 64
"""The ranks that share the verification of a checkpoint. Each of them looks up all its files."""


def prepare_load(
    assignment: RankContext, restore: Callable[[TrainingState], None], votes: Votes
) -> None:
    """Choose what Megatron loads, before it parses its flags. Raises StorageUnreadable.

    For a snapshot, Megatron calls `restore`.
    """
    plan = assignment.plan
    save = assignment.config.checkpoint.location
    folder = None
    kind = BridgeLoads if assignment.config.megatron.bridge else MegatronLoads
    folders = Folders(
        save if assignment.config.checkpoint.is_on else None, _loads_from_save(assignment)
    )
    load = assignment.config.megatron.load
    own = load.own_non_persistent(save)
    source = path_of(save)
    if assignment.megatron.restore is None and (plan.checkpoint or (own and folders.is_loaded)):
        folders = folders._replace(non_persistent=0)
        if own and _in_save(assignment, partial(_is_only_in, save, own, plan.resume_step)):
            folders = folders._replace(non_persistent=plan.resume_step)
            source = path_of(save, own)
    verify_once = cache(partial(_verify_repeat, assignment, votes, source))

    @contextmanager
    def guard() -> Iterator[None]:
        verify_once()
        with diagnosed(folder):
            yield

    loads = kind(guard, folders)
    if assignment.megatron.restore is not None:
        loads.load_snapshot(restore)
    elif plan.checkpoint is not None:
        # Megatron reads its tracker even if it is told which iteration to load.
        _in_save(assignment, partial(mend_tracker, source, plan.resume_step))
        loads.load_checkpoint(plan.resume_step)
        folder = folder_of(source, plan.resume_step)
    elif _loads_from_save(assignment):
        if plan.resume_step and not load.renumbers:
            _in_save(assignment, partial(mend_tracker, source, plan.resume_step))
        elif assignment.megatron.abandoned and not load.renumbers:
            _in_save(assignment, partial(_return_to_release, save, assignment.megatron.abandoned))
        loads.load_as_at_job_start(plan.resume_step)
    elif plan.rolls_back and plan.resume_step and load.folder and not load.renumbers:
        # Only a first load is left open, since the script may stage a newer checkpoint for it.
        loads.load_as_at_job_start(plan.resume_step)
    hooks.attach(loads)


def _verify_repeat(assignment: RankContext, votes: Votes, source: Path) -> None:
    """Read the checkpoint in full if it has repeated an interrupted save. All ranks must call this.

    Raises CheckpointUnusable, or RuntimeError if the run knows no other checkpoint.
    """
    plan = assignment.plan
    flags = assignment.config.megatron.load
    save = assignment.config.checkpoint.location
    if assignment.megatron.restore is not None or not plan.resume_step:
        return
    if plan.checkpoint is not None:
        seals = Seals(save, None if source == path_of(save) else source)
    elif flags.folder and not flags.renumbers:
        seals = Seals(flags.folder)
    else:
        return
    verifiers = range(0, assignment.world_size, -(-assignment.world_size // MAX_VERIFIERS))

    def is_share(path: Path) -> bool:
        name = f"{path.parent.name}/{path.name}"
        return verifiers[crc32(name.encode()) % len(verifiers)] == assignment.rank

    def damages() -> list[str]:
        if assignment.rank not in verifiers or plan.resume_step not in seals.iterations():
            return []
        if assignment.rank == 0:
            say(f"Verifying iteration {plan.resume_step}, whose save was repeated.")
        return seals.damages(plan.resume_step, is_share)[:1]

    found = votes.cast("damage", _in_save(assignment, damages)).result().flags
    if found and plan.checkpoint is not None:
        raise CheckpointUnusable(min(found))
    if found:
        raise RuntimeError(f"{min(found)}. Choose an earlier checkpoint with --ckpt-step.")


def _return_to_release(save: str, abandoned: int) -> None:
    """Set the tracker back before the load, because no flag selects the ``release`` weights."""
    if has_release(save) and (tracked_iteration(save) or 0) <= abandoned:
        point_tracker_at(save, None)


def _is_only_in(save: str, non_persistent: str, iteration: int) -> bool:
    is_there = folder_of(path_of(save, non_persistent), iteration).is_dir()
    return is_there and iteration not in complete_iterations(save)


def check_load(assignment: RankContext, iteration: int) -> None:
    """Check that the rank has loaded the planned state. Raises StorageUnreadable."""
    plan = assignment.plan
    flags = assignment.config.megatron.load
    if plan.resume_step and not iteration:
        raise StorageUnreadable(
            f"Megatron found no checkpoint of iteration {plan.resume_step} in {flags.folder}"
        )
    if plan.rolls_back and iteration != plan.resume_step:
        raise RuntimeError(f"Megatron loaded iteration {iteration} instead of {plan.resume_step}.")


def move_skipped(assignment: RankContext, loaded: Loaded) -> None:
    """Move the checkpoints after the loaded one aside, and record the load and the skipped steps.

    This comes as training begins, so a job that can load nothing leaves them where they are. No
    rank can save a later iteration before rank 0 is done with this. Raises StorageUnreadable.
    """
    iteration = loaded.iteration
    plan = assignment.plan
    config = assignment.config
    megatron_part = assignment.megatron
    if assignment.rank:
        return
    load = config.megatron.load
    if (
        iteration
        and is_by_flags(assignment)
        and not (load.renumbers or _loads_from_save(assignment))
    ):
        # Another job may have saved there since the launcher looked.
        say(f"Training begins after iteration {iteration}, which Megatron has loaded.")
    if plan.left_out:
        say(f"{how_to_skip(config, plan.left_out)}")
    if not config.checkpoint.is_on:
        return
    abandoned = (
        Range(iteration, megatron_part.abandoned) if megatron_part.abandoned > iteration else None
    )
    if megatron_part.holders and not (plan.rolls_back or abandoned):
        # Nothing is skipped, and a recovery from memory must not depend on storage.
        return
    save = config.checkpoint.location
    if abandoned and not iteration and is_by_flags(assignment) and load.has_base_in(save):
        _keep_base(assignment)
    skips = _skips_of_rollbacks(assignment)
    record = partial(roll_back, save, abandoned, skips, plan.generation)
    moved = _in_save(assignment, record) + _move_newer(assignment, iteration, loaded.saved_in_setup)
    for folder in moved:
        say(
            f"WARNING: The job resumes after iteration {iteration}, so a newer checkpoint was "
            f"moved to {folder}. It stays there until you delete it."
        )
    _in_save(assignment, partial(record_load, assignment, loaded))


def _keep_base(assignment: RankContext) -> None:
    """Keep the loaded checkpoint from moving aside, since a recovery may have to load it again."""
    save = assignment.config.checkpoint.location
    load = assignment.config.megatron.load
    tracked = _in_save(assignment, partial(tracked_iteration, save))
    base = load.step or tracked
    if tracked and base and base <= assignment.megatron.abandoned and load.iteration is None:
        folder = _in_save(assignment, partial(keep_as_release, save, base))
        say(f"The job fine-tunes the checkpoint of iteration {base}, which is now {folder}.")


def _skips_of_rollbacks(assignment: RankContext) -> list[Range]:
    """Return the plan's skips without data.leave_out, which applies only while it is set."""
    steps = {step for part in assignment.plan.left_out for step in range(part.start, part.stop)}
    return [Range(step, step + 1) for step in steps.difference(assignment.config.data.leave_out)]


def _move_newer(assignment: RankContext, iteration: int, saved_in_setup: int | None) -> list[Path]:
    """Move the checkpoints that the job has passed over, such as damaged ones."""
    save = assignment.config.checkpoint.location
    flags = assignment.config.megatron.load
    # The initial weights of such a run are in --save, under the iteration of another run.
    has_initial = flags.renumbers and _loads_from_save(assignment)
    if has_initial and assignment.plan.checkpoint is None:
        return []
    if not iteration and (saved := _in_save(assignment, partial(tracked_iteration, save))):
        if saved == saved_in_setup:
            return []
        raise RuntimeError(
            f"The job would start from its initial weights, but {save} now has a checkpoint of "
            f"iteration {saved}. Start the job again to resume from it."
        )
    moved = _in_save(assignment, partial(set_aside, save, iteration))
    own = flags.own_non_persistent(save)
    # At a run's beginning, whatever lies outside --save is another run's.
    if own and (iteration or own == NON_PERSISTENT):
        moved += _in_save(assignment, partial(set_non_persistent_aside, save, own, iteration))
    return moved


def chosen_iteration(assignment: RankContext) -> int | None:
    """Return the iteration in --save that the user has chosen with --ckpt-step, if any."""
    return assignment.config.megatron.load.step if _loads_from_save(assignment) else None


def _loads_from_save(assignment: RankContext) -> bool:
    load = assignment.config.megatron.load.folder
    saves = assignment.config.checkpoint
    return bool(load and saves.is_on and is_same_folder(load, saves.location))


def _in_save(assignment: RankContext, operation: Callable[[], T]) -> T:
    settings = assignment.config.checkpoint
    seconds = min(IN_RANK_SECONDS, settings.timeout_seconds)
    try:
        return retried(operation, f"Access to {settings.location}", seconds)
    except OSError as error:
        raise StorageUnreadable(str(error)) from error
