"""Tells what the user has ordered since a run last loaded its state. It does no I/O.

Slurm and Kubernetes restart a job with the command that it was submitted with, so a flag such as
--ckpt-step must not apply at every start. Only a change is an order.
"""

from __future__ import annotations

from dataclasses import dataclass

from everstep.elastic.checkpoint.last_load import LastLoad, LoadFlags
from everstep.trainer.config.checkpoint_flags import SAVE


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
    last: LastLoad, flags: LoadFlags, *, tracked: int | None, saved_since: int, is_rolled_back: bool
) -> Order:
    """Compare a start with the run's `last` load.

    `tracked` is None if the tracker is missing or damaged. `saved_since` is the iteration of the
    latest save after that load, or 0. `is_rolled_back` says whether a rollback came after it.
    """
    expected = saved_since
    # The base of a fine-tuning run may lie beyond the iteration that its first save tracks.
    if not (saved_since or is_rolled_back) and (last.tracked or 0) <= last.iteration:
        expected = last.tracked or 0
    tracker_was = expected if tracked is not None and tracked < expected else 0
    if flags != last.flags and not _only_resume(flags, last, tracked):
        return Order(_changes(last.flags, flags), tracker_was)
    if flags != last.flags or not last.is_ordered or saved_since:
        return Order(tracker_was=tracker_was)
    if tracker_was:
        follows_tracker = flags.get("--load") == SAVE and "--ckpt-step" not in flags
        return Order(tracker_was=tracker_was, is_repeated=follows_tracker)
    return Order(is_repeated=tracked in (None, last.tracked))


def _only_resume(flags: LoadFlags, last: LastLoad, tracked: int | None) -> bool:
    """Return whether the flags ask for the run's whole latest state, as a requeue does."""
    rest, name = dict(flags), "--pretrained-checkpoint"
    # Megatron uses that only while --load has no checkpoint.
    if tracked is not None or flags.get(name) == last.flags.get(name):
        rest.pop(name, None)
    return rest == {"--load": SAVE}


def _changes(before: LoadFlags, now: LoadFlags) -> str:
    new = [
        name if value is True else f"{name} {value}"
        for name, value in now.items()
        if before.get(name) != value
    ]
    return ", ".join(new + [f"no {name}" for name in before if name not in now])
