"""Finds the start that carries out an order, or refuses it. Rank 0 moves the files later."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from everstep.elastic.checkpoint.last_load import (
    LastLoad,
    read_last_load,
)
from everstep.elastic.checkpoint.megatron_tracker import (
    TRACKER,
    iterations,
    latest_iteration,
)
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.config.log_names import train_alike
from everstep.elastic.snapshots.files import newest_on_disk
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.launch.resuming.orders import Order, new_options
from everstep.trainer.launch.resuming.start import (
    ANEW,
    NothingSaved,
    NotResumable,
    StartingPoint,
    as_flags_say,
)
from everstep.trainer.script.training_data import is_other_data, training_data
from everstep.trainer.script.training_options import attempt_options


def as_ordered(
    tracked: StartingPoint, latest: StartingPoint, order: Order, config: RunConfig, first: int
) -> StartingPoint:
    """Return the start that the user has ordered. Raises NotResumable and OSError.

    `tracked` starts from the tracker's checkpoint, and `latest` from any newer non-persistent one.
    The run began after iteration `first`.
    """
    found = latest
    save = tracked.save
    notes = list(tracked.notes)
    if order.tracker_was:
        found = tracked
        _check_exists(save, found.saved or 0, f"{save}/{TRACKER}")
        notes.append(f"The tracker was set back from {order.tracker_was} to {found.saved}.")
    if order.changes:
        found = _with_new_flags(found, order.changes, config, first)
        notes.append(f"The loading flags have changed ({order.changes}), and apply once.")
    elif order.is_repeated:
        found = replace(found, checkpoint=None)
    assert found.earlier is not None
    reached = [found.earlier.committed_steps, latest.iteration, order.tracker_was, found.saved or 0]
    if (written := newest_on_disk(save)) is not None:
        reached.append(written.step + 1)
    # The step in flight may have begun a checkpoint.
    abandoned = max(max(reached) + 1, found.abandoned)
    notes.append(f"Any newer state moves to {save}/{SKIPPED} when training begins.")
    return replace(
        found, is_ordered=True, is_own_save=True, abandoned=abandoned, notes=tuple(notes)
    )


def _with_new_flags(
    found: StartingPoint, changes: str, config: RunConfig, first: int
) -> StartingPoint:
    """Return the start that changed flags select in a run with saved state. Raises NotResumable."""
    load = config.megatron.load
    save = found.save
    changed = f"The loading flags have changed ({changes})"
    is_from_save = is_same_folder(load.folder, save)
    if load.folder and load.step:
        _check_exists(load.folder, load.step, "--ckpt-step")
    if is_from_save and load.renumbers:
        raise NotResumable(
            f"{changed}, so the job would count its iterations anew, and overwrite the checkpoints "
            f"in {save}. Keep --load, and choose another --save and --run-dir."
        )
    if is_from_save and load.step:
        iteration = load.step
        source = save
    elif is_from_save and found.checkpoint:
        iteration = found.iteration
        source = found.source
    else:
        iteration, source = as_flags_say(config.megatron)
    if not source and is_from_save:
        raise NotResumable(
            f"{changed}, but they need a checkpoint, and {save} has only a snapshot. Resume with "
            "the earlier flags, and stop the job once it trains, which saves a checkpoint."
        )
    if not source:
        raise NotResumable(
            f"{changed}, and now select no checkpoint. To resume, give --load {save}. {ANEW}"
        )
    if not iteration or (iteration == first and not is_from_save):
        raise NotResumable(
            f"{changed}, so the run would start over from {source}. To do that, choose another "
            f"--save and --run-dir. To resume, give --load {save} without --finetune."
        )
    return replace(found, iteration=iteration, source=source, checkpoint=None)


def _check_exists(folder: str, iteration: int, named_by: str) -> None:
    # With --freeze-all-layers, the tracker is all that Megatron saves.
    there = iterations(folder)
    if iteration not in there and (there or latest_iteration(folder) is None):
        raise NotResumable(
            f"{named_by} names iteration {iteration}, but {folder} has no such checkpoint. Name "
            f"one that it has: {', '.join(map(str, there)) or 'none'}."
        )


def as_ordered_before(found: StartingPoint, last: LastLoad, config: RunConfig) -> StartingPoint:
    """Return the start of a job that ended before it had saved the result of changed flags."""
    load = config.megatron.load
    iteration = last.iteration
    source = found.save
    if not is_same_folder(load.folder, found.save):
        iteration, source = as_flags_say(config.megatron)
    if not source:
        raise NothingSaved(
            f"The run has saved no checkpoint since it loaded {load.folder}, which now has none. "
            "Check that the storage is mounted."
        )
    return replace(found, iteration=iteration, source=source, checkpoint=None, is_ordered=True)


def check_is_requeue(
    found: StartingPoint, last: LastLoad, history: History, config: RunConfig, run_dir: Path
) -> None:
    """Raise NotResumable if a start that ignores --ckpt-step may be meant as another attempt."""
    load = config.megatron.load
    script = config.script
    if load.step in (None, found.iteration) or last.options is None or found.earlier is None:
        return
    # The record may be from before or after an update. Repeating a command is never refused.
    before = found.earlier.config.get("script", {})
    known = [last.options, attempt_options(before.get("arguments", script.arguments))]
    if history.update and "script.arguments" in history.update["settings"]:
        known.append(attempt_options(history.update["settings"]["script.arguments"]))
    is_resized = before.get("world_size") != script.world_size
    new = new_options(attempt_options(script.arguments), known, is_resized=is_resized)
    if new:
        _refuse_attempt(", ".join(new), found, config, run_dir)


def check_same_data(
    found: StartingPoint, config: RunConfig, run_dir: Path, *, may_be_running: bool
) -> None:
    """Raise NotResumable if a start that ignores --ckpt-step has other data than the last one."""
    step = config.megatron.load.step
    arguments = config.script.arguments
    resumes = found.checkpoint or found.snapshot_on_disk
    is_new_order = found.is_ordered and found.abandoned
    if step in (None, found.iteration) or found.earlier is None or is_new_order or not resumes:
        return
    before = tuple(found.earlier.config.get("script", {}).get("arguments", arguments))
    if may_be_running and train_alike(before, arguments):
        # An edited blend file must not cost a running job its controller.
        return
    try:
        last = read_last_load(found.save)
        now = training_data(arguments)
        if last is None or not is_other_data(last.data, now):
            return
        update = History(run_dir).update
    except OSError as error:
        raise NotResumable(f"The run's records cannot be read: {error}") from None
    # The record may be from before or after an update.
    known = [before, update["settings"].get("script.arguments", before)] if update else []
    if all(is_other_data(training_data(command), now) for command in known):
        _refuse_attempt("the training data", found, config, run_dir)


def _refuse_attempt(changed: str, found: StartingPoint, config: RunConfig, run_dir: Path) -> None:
    load = config.megatron.load
    go_back = "choose another --save and --run-dir"
    if is_same_folder(load.folder, found.save) and not load.renumbers:
        go_back = f"run `everstep rollback {run_dir} --to {load.step}`, and repeat this command"
    raise NotResumable(
        f"The command changes {changed}, but still has --ckpt-step {load.step}, which "
        f"applies only once. To try again from that checkpoint, {go_back}. To continue after "
        f"iteration {found.iteration} with the new values, remove --ckpt-step."
    )
