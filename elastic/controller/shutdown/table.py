"""The state machine of a job that is ending. This module is pure.

`state_of` names the state, and the first row of that state in `TABLE` that applies gives the
action. `shutdown` gathers the conditions and acts. docs/protocol.md is generated from this module.

The state follows from these and is not stored. Failures, new plans and the workers' reports
change it too, and a new leader may take over in any state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

WRITING_FRACTION: Final = 0.25
"""The final fraction of checkpoint.grace_seconds that is reserved for writing the in-memory
snapshot to disk. If no checkpoint is saved by then, the ranks are stopped and the agents write the
snapshot."""
PAUSE_SECONDS: Final = 30.0
"""How long plain `everstep stop` waits for the ranks to commit their running step."""


class State(StrEnum):
    """The states of a job that is ending.

    NOTHING_TO_SAVE: The script has no `--save`.
    STARTING: The ranks have a plan, but do not train yet.
    TRAINING: The ranks train, and have not been asked to save.
    SAVING: The ranks finish their step, save a checkpoint and exit.
    PAUSING: The ranks were told to stop after their step, and have not been asked to save.
    STOPPING: The ranks were told to stop at once.
    CONVERTING: New ranks were started only to save the snapshot as a checkpoint.
    """

    NOTHING_TO_SAVE = "nothing_to_save"
    STARTING = "starting"
    TRAINING = "training"
    SAVING = "saving"
    PAUSING = "pausing"
    STOPPING = "stopping"
    CONVERTING = "converting"


class Action(StrEnum):
    """What a job that is ending does next.

    WAIT: Do nothing.
    RECORD: Write to the store that the job is ending, so that a new leader knows, and wait.
    HURRY: Have the agents write their snapshots and the ranks take another. Then decide again.
    SAVE: Ask the ranks to save and exit. This leads to `saving`.
    PAUSE: Tell the ranks to stop after their step. This leads to `pausing`.
    STOP: Tell the ranks to stop at once. This leads to `stopping`.
    ABANDON: Like `stop`, and start no more ranks to save a checkpoint.
    FINISH: End the job.
    TIME_OUT: End the job, and say that saving took too long.
    """

    WAIT = "wait"
    RECORD = "record"
    HURRY = "hurry"
    SAVE = "save"
    PAUSE = "pause"
    STOP = "stop"
    ABANDON = "abandon"
    FINISH = "finish"
    TIME_OUT = "time_out"


@dataclass(frozen=True, kw_only=True, slots=True)
class Conditions:
    """All that the state and its rows look at."""

    # Why the job ends.
    is_terminated: bool
    """Whether it has had SIGTERM, and so may be killed before its deadline."""
    is_halted: bool
    """Whether it cannot continue, so that no checkpoint changes its outcome."""
    is_plain_stop: bool
    """Whether a user has run `everstep stop` without options."""

    # Its training state.
    has_save: bool
    """Whether the script has --save."""
    takes_snapshots: bool
    is_exposed: bool
    """Whether a snapshot is the only copy of committed steps, or is still being written."""
    cannot_save: bool
    """Whether the job has given up on a last checkpoint."""

    # The ranks of its latest plan.
    only_save: bool
    """Whether they were started only to save."""
    load_from_memory: bool
    have_started: bool
    """Whether all have loaded their state and begun to train."""
    have_committed: bool
    """Whether a step has been committed since the state that they load."""
    were_asked: bool
    """Whether they were asked to save and exit."""
    may_hurry: bool
    """Whether they train, and have yet to hear of SIGTERM."""
    are_in_last_step: bool
    """Whether they may still commit the step in which they heard of it."""

    # The order for them to stop, until the next plan.
    is_announced: bool
    stops_at_once: bool
    passes_on_sigterm: bool
    awaits_ranks: bool
    """Whether some have yet to report that they have stopped."""

    # The time.
    is_short_of_time: bool
    """Whether no more than `WRITING_FRACTION` of the grace period is left."""
    is_past_deadline: bool
    is_past_timeout: bool
    """Whether checkpoint.timeout_seconds have passed since the deadline."""
    pause_is_late: bool
    """Whether `PAUSE_SECONDS` have passed since the end was written to the store."""
    conversion_is_late: bool
    """Whether the latest plan is older than a start and a save may take."""


def state_of(conditions: Conditions) -> State:
    """Return the state of a job that has a plan and is ending."""
    if not conditions.has_save:
        return State.NOTHING_TO_SAVE
    if conditions.stops_at_once:
        return State.STOPPING
    if conditions.is_announced and not (conditions.were_asked and conditions.have_started):
        return State.PAUSING
    if conditions.only_save:
        return State.CONVERTING
    if not conditions.have_started:
        return State.STARTING
    if conditions.were_asked:
        return State.SAVING
    return State.TRAINING


def decide(conditions: Conditions) -> Action:
    """Return what a job that has a plan and is ending does next."""
    rows = TABLE[state_of(conditions)]
    return next(action for applies, action in rows.items() if applies(conditions))


# The conditions. The first line of each docstring is that of the manual.


def _may_handle_sigterm(conditions: Conditions) -> bool:
    """The ranks train, and the script may have its own handler for the job's SIGTERM.

    Only the order to stop brings the signal to that handler.
    """
    return conditions.is_terminated and conditions.have_started and not conditions.is_announced


def _handles_sigterm(conditions: Conditions) -> bool:
    """The script has been sent SIGTERM, and the deadline has not passed."""
    return conditions.passes_on_sigterm and not conditions.is_past_deadline


def _is_overdue(conditions: Conditions) -> bool:
    """The time is up."""
    if conditions.is_exposed and not conditions.is_plain_stop:
        return conditions.is_past_timeout
    return conditions.is_past_deadline


def _is_urgent(conditions: Conditions) -> bool:
    # Ranks that only save are started once the snapshot is on disk, or cannot be written.
    return conditions.is_terminated and not conditions.only_save


def _has_notice(conditions: Conditions) -> bool:
    """After SIGTERM, the ranks still have time to save."""
    return _is_urgent(conditions) and not (conditions.is_short_of_time or conditions.cannot_save)


def _has_not_hurried(conditions: Conditions) -> bool:
    """After SIGTERM, the ranks still have time, and have not heard of it."""
    return _has_notice(conditions) and conditions.may_hurry


def _may_save_in_notice(conditions: Conditions) -> bool:
    """After SIGTERM, the ranks still have time to save, and the job has not halted.

    New ranks would start the script again, which may overwrite its files.
    """
    return _has_notice(conditions) and not conditions.is_halted


def _may_save_instead(conditions: Conditions) -> bool:
    """The ranks may not have paused yet, and have time for a checkpoint that the job wants.

    An order to save and exit wins over one to pause.
    """
    is_wanted = not conditions.is_halted and (
        conditions.is_terminated or not _wants_pause(conditions)
    )
    is_possible = not (
        conditions.is_short_of_time or conditions.cannot_save or conditions.only_save
    )
    return conditions.have_started and conditions.awaits_ranks and is_wanted and is_possible


def _awaits_last_snapshot(conditions: Conditions) -> bool:
    """After SIGTERM, the ranks may still commit a snapshot of their step."""
    return _has_notice(conditions) and conditions.takes_snapshots and conditions.are_in_last_step


def _must_write(conditions: Conditions) -> bool:
    """No checkpoint can be saved, or the snapshot must be written at once."""
    if conditions.cannot_save:
        return True
    return conditions.is_exposed and (_is_urgent(conditions) or conditions.is_short_of_time)


def _wants_pause(conditions: Conditions) -> bool:
    """Plain `everstep stop` needs only a snapshot."""
    return conditions.is_plain_stop and conditions.takes_snapshots and not _is_saving(conditions)


def _is_saving(conditions: Conditions) -> bool:
    return conditions.were_asked or conditions.only_save


def _cannot_pause(conditions: Conditions) -> bool:
    """Plain `everstep stop` needs only a snapshot, and the ranks take too long to pause."""
    return _wants_pause(conditions) and (conditions.pause_is_late or not conditions.have_started)


def _has_not_paused(conditions: Conditions) -> bool:
    """Plain `everstep stop` needs only a snapshot, and some ranks take too long to pause."""
    return _cannot_pause(conditions) and conditions.awaits_ranks


def _is_halted(conditions: Conditions) -> bool:
    """The job has halted."""
    return conditions.is_halted


def _is_recovering(conditions: Conditions) -> bool:
    """The ranks load a snapshot from memory, and can save once they train."""
    return conditions.load_from_memory


def _has_nothing_new(conditions: Conditions) -> bool:
    """The ranks load from disk, so there is nothing new to save."""
    return not conditions.have_committed


def _converts_too_slowly(conditions: Conditions) -> bool:
    """The ranks have had the time for a start and a save."""
    return conditions.conversion_is_late


def _otherwise(conditions: Conditions) -> bool:
    """Anything else."""
    return True


TABLE: Final[Mapping[State, Mapping[Callable[[Conditions], bool], Action]]] = {
    State.NOTHING_TO_SAVE: {
        _may_handle_sigterm: Action.STOP,
        _handles_sigterm: Action.WAIT,
        _otherwise: Action.FINISH,
    },
    State.STARTING: {
        _is_overdue: Action.TIME_OUT,
        _must_write: Action.STOP,
        _wants_pause: Action.STOP,
        _is_halted: Action.STOP,
        _is_recovering: Action.RECORD,
        _has_nothing_new: Action.FINISH,
        _otherwise: Action.RECORD,
    },
    State.TRAINING: {
        _is_overdue: Action.TIME_OUT,
        _has_not_hurried: Action.HURRY,
        _may_save_in_notice: Action.SAVE,
        _awaits_last_snapshot: Action.RECORD,
        _must_write: Action.STOP,
        _cannot_pause: Action.STOP,
        _wants_pause: Action.PAUSE,
        _is_halted: Action.STOP,
        _otherwise: Action.SAVE,
    },
    State.SAVING: {
        _is_overdue: Action.TIME_OUT,
        _has_not_hurried: Action.HURRY,
        _has_notice: Action.WAIT,
        _must_write: Action.STOP,
        _otherwise: Action.WAIT,
    },
    State.PAUSING: {
        _is_overdue: Action.TIME_OUT,
        _has_not_hurried: Action.HURRY,
        _may_save_instead: Action.SAVE,
        _awaits_last_snapshot: Action.RECORD,
        _must_write: Action.STOP,
        _has_not_paused: Action.STOP,
        _otherwise: Action.RECORD,
    },
    State.STOPPING: {
        _is_overdue: Action.TIME_OUT,
        _otherwise: Action.RECORD,
    },
    State.CONVERTING: {
        _is_overdue: Action.TIME_OUT,
        _must_write: Action.STOP,
        _converts_too_slowly: Action.ABANDON,
        _otherwise: Action.WAIT,
    },
}
"""Once the ranks have stopped, `Shutdown.without_ranks` has the snapshot written, and ends
the job. Only a halt, `everstep stop --save` or a snapshot that cannot be written leads on to
`State.CONVERTING`. Ranks that have saved end the job with the script."""
