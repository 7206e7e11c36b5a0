"""Decides what the ranks do when a step ends: save, pause, exit or train on. This module is pure.

A request reaches the ranks at different times, so each puts it on its ballot as an *order*, and all
obey it when they count that vote, one step later. All ranks have the same `Conditions`, and so
decide alike. `rank.between_steps` gathers them and acts, and so do the ranks of the simulation.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from everstep.elastic.snapshots.pace import is_urgent_for_some

SAVE: Final = "save"
PAUSE: Final = "pause"
EXIT: Final = "exit"
STOPS: Final = frozenset({PAUSE, EXIT})
ORDERS: Final = STOPS | {SAVE}


class Conditions(NamedTuple):
    """What the ranks know when a step ends."""

    agreed: frozenset[str]
    """The flags of the vote that they have just counted."""
    is_last: bool
    """Whether the job has no more steps."""
    can_save: bool
    """Whether the job saves checkpoints at all."""
    has_begun_save: bool
    """Whether a save of this step was started, even if it has failed."""
    takes_snapshots: bool
    doubts_snapshots: bool
    """Whether the next ranks would refuse a snapshot, because one has failed its check."""
    may_repeat_step: bool
    """Whether the next plan can check itself by repeating this step."""
    awaits_own_files: bool = False
    """Whether the script may yet write files for its save of this step, later in the loop's body.
    It takes votes to find out, so the ranks ask only if they would be `told_to_stop` otherwise."""


class Then(Enum):
    """What follows a step, once it is saved as far as necessary."""

    TRAIN = auto()
    """The next step begins, with a vote and any snapshot in the background."""
    PAUSE = auto()
    """The ranks take a snapshot, and leave the script for a new plan."""
    EXIT = auto()
    """The loop exits before its last step."""
    FINISH = auto()
    """The loop ends by itself. The step gets no snapshot, so a failure in the script's final save
    or tests repeats it."""


class StepEnd(NamedTuple):
    """What all ranks do when a step ends, in the order of these fields."""

    saves: bool
    """Whether they save a checkpoint that the script has not asked for."""
    told_to_stop: bool
    """Whether they were told to pause or exit, so that the script writes no more for its save."""
    judges_own_files: bool
    """Whether they take their last look at that save's files now. An exit alone does so later."""
    then: Then
    secures_save: bool
    """Whether a pause retries a failed save, because no snapshot can stand in for it."""
    commits_snapshot: bool
    """Whether a pause commits its snapshot. If not, the one before it stays, for a check."""


def decide_step_end(conditions: Conditions) -> StepEnd:
    """Return what all ranks do now."""
    orders = _orders_to_obey(conditions)
    then = _what_follows(orders, conditions.is_last)
    pauses = then is Then.PAUSE
    can_load_snapshot = conditions.takes_snapshots and not conditions.doubts_snapshots
    pauses_on_checkpoint = pauses and not can_load_snapshot
    # Megatron saves the last step after its loop, and would write over a complete checkpoint.
    is_asked_to_save = SAVE in orders and not conditions.is_last
    wants_checkpoint = is_asked_to_save or EXIT in orders or pauses_on_checkpoint
    return StepEnd(
        saves=wants_checkpoint and conditions.can_save and not conditions.has_begun_save,
        told_to_stop=bool(orders & STOPS),
        judges_own_files=conditions.is_last or PAUSE in orders,
        then=then,
        secures_save=pauses_on_checkpoint,
        commits_snapshot=pauses and not (can_load_snapshot and conditions.may_repeat_step),
    )


def _orders_to_obey(conditions: Conditions) -> frozenset[str]:
    """Return the orders that cannot wait. The others are on the next ballots again."""
    orders = conditions.agreed & ORDERS
    can_snapshot_first = conditions.takes_snapshots and not conditions.is_last
    if EXIT in orders and is_urgent_for_some(conditions.agreed) and can_snapshot_first:
        # The next vote is unanimous, and has this step's snapshot written before the slower save.
        return frozenset()
    if conditions.awaits_own_files:
        return orders - STOPS
    return orders


def _what_follows(orders: frozenset[str], is_last: bool) -> Then:
    if is_last:
        return Then.FINISH
    if EXIT in orders:
        return Then.EXIT
    if PAUSE in orders:
        return Then.PAUSE
    return Then.TRAIN
