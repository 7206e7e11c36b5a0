"""Makes Megatron load what the plan names, and keeps --save consistent with that state."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from everstep.elastic.checkpoint.megatron_tracker import folder_of, mend_tracker, tracked_iteration
from everstep.elastic.checkpoint.retries import IN_RANK_SECONDS, StorageUnreadable, retried
from everstep.elastic.checkpoint.skipped import set_aside
from everstep.elastic.run_files.rollbacks import roll_back
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.megatron_loop.adapter import hooks
from everstep.trainer.megatron_loop.adapter.bridge.loads import BridgeLoads
from everstep.trainer.megatron_loop.adapter.snapshots.state import TrainingState
from everstep.trainer.megatron_loop.adapter.steps.loads import Folders, MegatronLoads
from everstep.trainer.megatron_loop.base.assignment import Assignment
from everstep.trainer.megatron_loop.checkpoints.load_errors import diagnosed
from everstep.trainer.script.torchrun_flags import how_to_skip

T = TypeVar("T")


def prepare_load(assignment: Assignment, restore: Callable[[TrainingState], None]) -> None:
    """Choose what Megatron loads, before it parses its flags. Raises StorageUnreadable.

    For a snapshot, Megatron calls `restore`.
    """
    plan, save, folder = assignment.plan, assignment.config.checkpoint.location, None
    kind = BridgeLoads if assignment.config.megatron.bridge else MegatronLoads
    folders = Folders(
        save if assignment.config.checkpoint.is_on else None, _loads_from_save(assignment)
    )
    loads = kind(lambda: diagnosed(folder), folders)
    if assignment.snapshots.restore is not None:
        loads.load_snapshot(restore)
    elif plan.checkpoint is not None:
        # Megatron reads its tracker even if it is told which iteration to load.
        _in_save(assignment, partial(mend_tracker, save, plan.resume_step))
        loads.load_checkpoint(plan.resume_step)
        folder = folder_of(save, plan.resume_step)
    elif _loads_from_save(assignment):
        loads.load_as_at_job_start(plan.resume_step)
    hooks.attach(loads)


def check_load(assignment: Assignment, iteration: int) -> None:
    """Check that the rank has loaded the planned state. Raises StorageUnreadable."""
    plan, flags = assignment.plan, assignment.config.megatron.load
    if plan.resume_step and not iteration:
        raise StorageUnreadable(
            f"Megatron found no checkpoint of iteration {plan.resume_step} in {flags.folder}"
        )
    if plan.rolls_back and iteration != plan.resume_step:
        raise RuntimeError(f"Megatron loaded iteration {iteration} instead of {plan.resume_step}.")


def move_skipped(assignment: Assignment, iteration: int) -> None:
    """Move the checkpoints after `iteration` aside, as training begins. Raises StorageUnreadable.

    A job that can load nothing, or only evaluates, thus leaves them where they are. No rank can
    save a later iteration before rank 0 is done with this. It also records the skipped iterations.
    """
    plan, config, snapshots = assignment.plan, assignment.config, assignment.snapshots
    if assignment.rank:
        return
    if plan.left_out:
        print(f"everstep: {how_to_skip(config, plan.left_out)}", flush=True)
    if not config.checkpoint.is_on:
        return
    abandoned = Range(iteration, snapshots.abandoned) if snapshots.abandoned > iteration else None
    if snapshots.holders and not (plan.rolls_back or abandoned):
        # Nothing is skipped, and a recovery from memory must not depend on storage.
        return
    save, skips = config.checkpoint.location, _skips_of_rollbacks(assignment)
    record = partial(roll_back, save, abandoned, skips, plan.generation)
    for folder in _in_save(assignment, record) + _move_newer(assignment, iteration):
        print(
            f"WARNING: The job resumes after iteration {iteration}, so a newer checkpoint was "
            f"moved to {folder}. It stays there until you delete it."
        )


def _skips_of_rollbacks(assignment: Assignment) -> list[Range]:
    """Return the plan's skips without data.leave_out, which applies only while it is set."""
    steps = {step for part in assignment.plan.left_out for step in range(part.start, part.stop)}
    return [Range(step, step + 1) for step in steps.difference(assignment.config.data.leave_out)]


def _move_newer(assignment: Assignment, iteration: int) -> list[Path]:
    """Move the checkpoints that the job has passed over, such as damaged ones."""
    save, flags = assignment.config.checkpoint.location, assignment.config.megatron.load
    # The initial weights of such a run are in --save, under the iteration of another run.
    has_initial = (flags.finetune or flags.iteration is not None) and _loads_from_save(assignment)
    if has_initial and assignment.plan.checkpoint is None:
        return []
    if not iteration and (saved := _in_save(assignment, partial(tracked_iteration, save))):
        raise RuntimeError(
            f"The job would start from its initial weights, but {save} now has a checkpoint of "
            f"iteration {saved}. Start the job again to resume from it."
        )
    return _in_save(assignment, partial(set_aside, save, iteration))


def chosen_iteration(assignment: Assignment) -> int | None:
    """Return the iteration in --save that the user has chosen with --ckpt-step, if any."""
    return assignment.config.megatron.load.step if _loads_from_save(assignment) else None


def _loads_from_save(assignment: Assignment) -> bool:
    load, saves = assignment.config.megatron.load.folder, assignment.config.checkpoint
    return bool(load and saves.is_on and is_same_folder(load, saves.location))


def _in_save(assignment: Assignment, operation: Callable[[], T]) -> T:
    settings = assignment.config.checkpoint
    seconds = min(IN_RANK_SECONDS, settings.timeout_seconds)
    try:
        return retried(operation, f"Access to {settings.location}", seconds)
    except OSError as error:
        raise StorageUnreadable(str(error)) from error
