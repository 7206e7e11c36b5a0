"""Tells what the user has ordered since a run last loaded its state. It does no I/O.

Slurm and Kubernetes restart a job with the command that it was submitted with, so a flag such as
--ckpt-step must not apply at every start. Only a new flag or value is an order, and not even that
if a batch script may work it out anew for each job of a chain.

Without a record of the last load, no flag counts as new, but a tracker that was set back is obeyed.
If an ordered load fails, the earlier command still resumes from the latest state, although
steps.jsonl then lacks the steps in between.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from everstep.elastic.checkpoint.last_load import LastLoad, LoadFlags
from everstep.trainer.config.checkpoint_flags import SAVE
from everstep.trainer.script.training_options import scales_with_batch


@dataclass(frozen=True, slots=True)
class Order:
    """How a start differs from a requeue, for which all fields are empty."""

    changes: str = ""
    """The changes of the loading flags, in words, if the job must load as the flags say."""
    tracker_was: int = 0
    """The iteration from which the user has set the tracker back."""
    is_repeated: bool = False
    """Whether the flags must apply again, because no checkpoint has their result yet."""


def order_since(
    last: LastLoad,
    flags: LoadFlags,
    *,
    tracked: int | None,
    in_load: int | None,
    saved_since: int,
    is_rolled_back: bool,
) -> Order:
    """Compare a start with the run's `last` load.

    `tracked` is None if the tracker is missing or damaged. `saved_since` is the iteration of the
    latest save after that load, or 0. `is_rolled_back` says whether a rollback came after it.
    `in_load` is the iteration that a changed --load offers, if any.
    """
    expected = saved_since
    # The base of a fine-tuning run may lie beyond the iteration that its first save tracks.
    if not (saved_since or is_rolled_back) and (last.tracked or 0) <= last.iteration:
        expected = last.tracked or 0
    tracker_was = expected if tracked is not None and tracked < expected else 0
    new = {name for name, value in flags.items() if last.flags.get(name) != value}
    # Megatron uses that only at a run's beginning.
    new.discard("--pretrained-checkpoint")
    is_from_save = flags.get("--load") == SAVE
    if is_from_save or _is_copy(flags, last, tracked, in_load):
        new.discard("--load")
    if new:
        return Order(_changes(last.flags, flags), tracker_was)
    was_from_save = last.flags.get("--load") == SAVE
    is_same_command = flags.keys() == last.flags.keys() and is_from_save == was_from_save
    if not (is_same_command and last.is_ordered) or saved_since:
        return Order(tracker_was=tracker_was)
    if tracker_was:
        follows_tracker = is_from_save and "--ckpt-step" not in flags
        return Order(tracker_was=tracker_was, is_repeated=follows_tracker)
    return Order(is_repeated=tracked in (None, last.tracked))


def new_options(
    now: Mapping[str, str], known: Sequence[Mapping[str, str]], *, is_resized: bool
) -> list[str]:
    """Name the `attempt_options` whose values are in none of the run's `known` commands."""
    names = set(now).union(*known)
    new = {name for name in names if all(each.get(name) != now.get(name) for each in known)}
    if is_resized:
        # A batch script may scale the batch with its nodes, and the schedule with the batch.
        new = {name for name in new if not scales_with_batch(name)}
    return sorted(new)


def _is_copy(flags: LoadFlags, last: LastLoad, tracked: int | None, in_load: int | None) -> bool:
    """Return whether --load may just be another path to what the run has already, as if staged."""
    if last.flags.get("--load", SAVE) == SAVE:
        return False
    if "--finetune" in flags or "--override-ckpt-iteration" in flags:
        return True
    is_of_save = in_load == tracked and flags.keys() == last.flags.keys()
    return is_of_save or in_load in (None, last.in_load)


def _changes(before: LoadFlags, now: LoadFlags) -> str:
    new = [
        name if value is True else f"{name} {value}"
        for name, value in now.items()
        if before.get(name) != value
    ]
    return ", ".join(new + [f"no {name}" for name in before if name not in now])
