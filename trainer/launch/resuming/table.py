"""The one decision of what a launch continues. This module is pure.

The first row of `TABLE` that applies decides. docs/decisions.md prints it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.planning.explain import few
from everstep.health.formatting import counted
from everstep.trainer.config.checkpoint_flags import SAVE
from everstep.trainer.launch.resuming.case import PLACES, Case, State
from everstep.trainer.launch.resuming.start import (
    ANEW,
    NothingSaved,
    NotResumable,
    StartingPoint,
)


def decide(case: Case) -> StartingPoint:
    """Return the state from which a job starts. Raises NotResumable and OSError."""
    starts = (row.decide(case) for row in TABLE)
    return next(start for start in starts if start is not None)


# The rows. Each returns None if it does not apply.


def _refuse_other_run(case: Case) -> None:
    if case.run.why_other and not case.is_checked:
        raise NotResumable(case.run.why_other)


def _refuse_other_state(case: Case) -> None:
    command = case.command
    save = command.save
    earlier = case.run.earlier
    saved = case.tracker.saved
    if case.tracker.untracked and not case.snapshot:
        raise NotResumable(
            f"{save} has a directory for iteration {case.tracker.untracked}, but no {TRACKER}. "
            f"Write the iteration of the newest complete checkpoint into that file. {ANEW}"
        )
    if case.is_checked:
        return
    if (earlier is None or earlier.job is None) and (written := case.snapshot):
        raise NotResumable(
            f"{written.folder_in(save)} has the latest snapshot of a run that is not in "
            f"{command.run_dir}. Give that run's --run-dir, remove the snapshot, or choose another "
            "--save."
        )
    if not (saved is None or case.run.has_own_checkpoints or command.loads_save):
        raise NotResumable(
            f"--save {save} has a checkpoint of iteration {saved}, which this new run would not "
            f"load and may overwrite. Give --load {save} to resume from it, or choose another "
            "--save."
        )


def _follow_changed_command(case: Case) -> StartingPoint | None:
    if not (changes := case.changes) or not (case.reached or case.tracker.saved is not None):
        return None
    command = case.command
    save = command.save
    changed = f"The command has changed ({', '.join(few(changes))})"
    step = int(command.flags.get("--ckpt-step", 0))
    if step:
        _check_exists(step, command.steps_in_load, "--ckpt-step")
    if not command.loads_save:
        note = (
            f"{changed} and does not load its --save, so it starts as under torchrun. To continue "
            f"the run instead, stop the job before it trains, and give --load {save} as its only "
            "loading flag."
        )
        return replace(_going_back(case, case.by_flags, note), is_new_experiment=True)
    if command.renumbers:
        # Megatron takes only the weights from `release`, and that has no iteration of its own.
        if "--override-ckpt-iteration" in command.flags or case.by_flags.source != save:
            raise NotResumable(
                f"{changed}, so the job would count its iterations anew, and overwrite the "
                f"checkpoints in {save}. Keep --load, and choose another --save and --run-dir."
            )
        note = (
            f"{changed}, so --finetune applies as under torchrun, and the checkpoint that it loads "
            f"becomes {save}/release. To continue the run instead, stop the job before it trains, "
            "and remove that flag."
        )
        return replace(_going_back(case, case.by_flags, note), is_new_experiment=True)
    newest = case.tracked if case.tracker_was else case.latest
    state = State(step, save) if step else newest if newest.checkpoint else case.by_flags
    if not state.source:
        raise NotResumable(
            f"{changed}, but its flags need a checkpoint, and {save} has only a snapshot. Resume "
            "with the earlier flags, and stop the job once it trains, which saves a checkpoint."
        )
    note = f"{changed}, so its loading flags apply, as under torchrun."
    return _going_back(case, state._replace(checkpoint=None), note)


def _follow_tracker_back(case: Case) -> StartingPoint | None:
    if not case.tracker_was:
        return None
    command = case.command
    saved = case.tracker.saved or 0
    # With --freeze-all-layers, the tracker is all that Megatron saves.
    _check_exists(saved, case.tracker.iterations or None, f"{command.save}/{TRACKER}")
    state = case.tracked
    if case.must_apply_flags and command.loads_save and "--ckpt-step" not in command.flags:
        state = state._replace(checkpoint=None)
    return _going_back(case, state, f"The tracker was set back from {case.tracker_was} to {saved}.")


def _follow_other_writer(case: Case) -> StartingPoint | None:
    written = case.snapshot if case.tracker.is_by_another else None
    if written is None or not (state := _checkpoint_in_save(case)):
        return None
    note = (
        f"Another job has saved iteration {case.tracker.named} since this run wrote its snapshot "
        f"of iteration {written.step + 1}."
    )
    return _going_back(case, state, note)


def _reshard_checkpoint(case: Case) -> StartingPoint | None:
    written = case.snapshot if case.run.misfit else None
    if written is None:
        return None
    reached = written.step + 1
    problem = f"The snapshot of iteration {reached} cannot follow the change of {case.run.misfit}"
    remedy = "resume with the earlier sizes, and run `everstep stop --save` once the job trains"
    state = _loaded_last(case) or _checkpoint_in_save(case)
    if state is None:
        raise NotResumable(
            f"{problem}, and {case.command.save} has no checkpoint of this run. To get one, "
            f"{remedy}. {ANEW}"
        )
    note = (
        f"{problem}, so the job repeats {counted(reached - state.iteration, 'iteration')}. To lose "
        f"nothing, stop the job before it trains, {remedy}."
    )
    return _going_back(case, state, note)


def _resume_snapshot(case: Case) -> StartingPoint | None:
    if (written := case.snapshot) is None:
        return None
    folder = written.folder_in(case.command.save)
    state = State(written.step + 1, folder, case.latest.checkpoint)
    return replace(_from(case, state, *_unused_flags(case)), snapshot_on_disk=written)


def _resume_checkpoint(case: Case) -> StartingPoint | None:
    return _from(case, case.latest, *_unused_flags(case)) if case.latest.checkpoint else None


def _repeat_last_load(case: Case) -> StartingPoint | None:
    state = _loaded_last(case)
    return replace(_from(case, state), is_ordered=True) if state else None


def _refuse_lost_state(case: Case) -> None:
    run = case.run
    earlier = run.earlier
    save = case.command.save
    run_dir = case.command.run_dir
    if not save or earlier is None or run.why_other:
        return
    state = case.tracked
    if run.has_own_checkpoints:
        if earlier.has_saved and not state.iteration:
            raise NotResumable(f"All checkpoints in {save} may have corrupt weights. {ANEW}")
    elif earlier.has_saved and case.tracker.has_skipped:
        if not state.iteration:
            raise NotResumable(
                f"The run has abandoned all its checkpoints, which are in {save}/{SKIPPED}. To "
                f"start again from the initial weights, run `everstep rollback {run_dir} --to 0`."
            )
    elif earlier.has_saved:
        raise NothingSaved(
            f"The run in {run_dir} has saved its state, but {save} has none of it. Check that the "
            f"storage is mounted. {ANEW}"
        )
    elif earlier.committed_steps and run.first_iteration and not (state.source or case.changes):
        raise NothingSaved(
            f"The run in {run_dir} began after iteration {run.first_iteration}, but --load has no "
            f"checkpoint. Check that the storage is mounted. {ANEW}"
        )


def _follow_flags(case: Case) -> StartingPoint:
    return replace(_from(case, case.tracked), is_new_experiment=bool(case.changes))


class Row(NamedTuple):
    """A row of the table. The two texts are those of the manual."""

    when: str
    then: str
    decide: Callable[[Case], StartingPoint | None]


TABLE: Final = (
    Row(
        "The run directory has a run with another job name or another `--save`.",
        "Is refused.",
        _refuse_other_run,
    ),
    Row(
        "The run is new, and `--save` has a snapshot or a checkpoint that it would not load.",
        "Is refused, because that is another run's work.",
        _refuse_other_state,
    ),
    Row(
        "The [command has changed](resume.md#change-what-a-run-loads), and torchrun would not "
        "simply resume from `--save`.",
        "Loads what torchrun would, and moves the run's newer state aside.",
        _follow_changed_command,
    ),
    Row(
        "Somebody has set Megatron's tracker file back.",
        "Loads that checkpoint, and moves newer state aside.",
        _follow_tracker_back,
    ),
    Row(
        "Another job, such as one under torchrun, has saved a checkpoint since the run wrote its "
        "snapshot.",
        "Loads that checkpoint, and moves the snapshot aside.",
        _follow_other_writer,
    ),
    Row(
        "The run's newest state is a snapshot that does not fit the "
        "[parallel sizes](resume.md#resume-with-other-parallel-sizes).",
        "Loads the newest checkpoint, and moves the snapshot aside. Without one, it is refused.",
        _reshard_checkpoint,
    ),
    Row("The run's newest state is a snapshot.", "Resumes from it.", _resume_snapshot),
    Row(
        "The run has a checkpoint that no rollback or changed command has left behind.",
        "Resumes from the newest one, which may be non-persistent, with its full state.",
        _resume_checkpoint,
    ),
    Row(
        "The last launch followed a changed command, and saved nothing.",
        "Loads the same again.",
        _repeat_last_load,
    ),
    Row(
        "The run has saved or loaded a state, but none is left, as when storage is not mounted.",
        "Is refused.",
        _refuse_lost_state,
    ),
    Row("Anything else.", "Loads what torchrun would.", _follow_flags),
)


def _from(case: Case, state: State, *notes: str) -> StartingPoint:
    command = case.command
    run = case.run
    is_chosen = command.loads_save or command.renumbers or "--ckpt-step" in command.flags
    return StartingPoint(
        run.earlier,
        save=command.save,
        saved=case.tracker.saved,
        iteration=state.iteration,
        source=state.source,
        checkpoint=state.checkpoint,
        is_own_save=run.has_own_checkpoints or state.checkpoint is not None,
        notes=tuple(filter(None, (run.why_not_tracked, *notes))),
        abandoned=run.abandoned,
        may_move=not is_chosen and state == command.selected,
    )


def _going_back(case: Case, state: State, note: str) -> StartingPoint:
    """Return a start that leaves the run's newer state. Rank 0 moves that, after its load."""
    committed = case.run.earlier.committed_steps if case.run.earlier else 0
    # The step in flight may have begun a checkpoint.
    abandoned = max(max(committed, case.reached, case.tracker_was) + 1, case.run.abandoned)
    moves = f"Any newer state moves to {case.command.save}/{SKIPPED} when training begins."
    found = _from(case, state, note, moves)
    return replace(found, is_ordered=True, is_own_save=True, abandoned=abandoned)


def _checkpoint_in_save(case: Case) -> State | None:
    """Return the run's newest checkpoint, or the one in --save that its flags continue."""
    state = case.latest
    is_continued = case.tracker.saved and case.command.loads_save and not case.command.renumbers
    return state if state.checkpoint or (is_continued and state.iteration) else None


def _loaded_last(case: Case) -> State | None:
    """Return what the last launch has loaded, if this one must load it again."""
    last = case.run.last
    command = case.command
    if last is None or not case.is_pending or case.latest.checkpoint:
        return None
    if command.loads_save:
        return State(last.iteration, command.save)
    if not case.by_flags.source and (last.iteration or command.renumbers):
        raise NothingSaved(
            f"The run has saved no checkpoint since it loaded {command.flags.get('--load')}, which "
            "now has none. Check that the storage is mounted."
        )
    return case.by_flags


def _check_exists(iteration: int, there: Sequence[int] | None, named_by: str) -> None:
    if there is not None and iteration not in there:
        raise NotResumable(
            f"{named_by} names iteration {iteration}, but there is no such checkpoint. Name one "
            f"of these: {', '.join(map(str, there)) or 'none'}."
        )


def _unused_flags(case: Case) -> Iterator[str]:
    """Yield a note about the flags that torchrun would apply again, and a requeue does not."""
    flags = case.command.flags
    last = case.run.last
    for name in PLACES:
        path = flags.get(name, SAVE)
        if path != SAVE and (last is None or path != last.flags.get(name)):
            yield (
                f"{name} {path} is not loaded, because the run has its own state. To start from "
                "it, choose another --save and --run-dir."
            )
    if names := [name for name in flags if name not in PLACES]:
        why = "they ask for nothing new" if last else "the run has no record of earlier flags"
        yield (
            f"These flags do not apply to this start, because {why}: {', '.join(names)}. To apply "
            "them, let the job train once without them, and add them again. To return to a "
            "checkpoint, even the latest, use `everstep rollback`."
        )
