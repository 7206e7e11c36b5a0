"""The output of `everstep checkpoint ls` and `verify` for Megatron's checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime

from everstep.elastic.checkpoint.paths import path_of
from everstep.trainer.model.megatron_checkpoints import (
    Stored,
    is_checkpoint,
    save_directory,
    stored_at,
    stored_in,
    verify,
)
from everstep.trainer.views.plan_formatting import amount

HEADINGS = ("checkpoint", "iteration", "written", "size", "format", "state")


def found_in(where: str) -> list[Stored] | None:
    """Return the Megatron checkpoints in a run directory, a --save directory or one iter_N
    directory.

    Returns None if the path is none of these. Raises OSError if it cannot be read.
    """
    if is_checkpoint(path_of(where)):
        return [stored_at(path_of(where))]
    save = save_directory(where)
    return None if save is None else stored_in(save)


def row(stored: Stored) -> tuple[str, ...]:
    """Return the row of `everstep checkpoint ls` for a Megatron checkpoint."""
    size, at = stored.size_and_time()
    written = f"{datetime.fromtimestamp(at, UTC).astimezone():%Y-%m-%d %H:%M}" if at else ""
    state = "complete" if stored.is_complete else "incomplete" if at else "missing"
    if stored.is_newest:
        state += ", latest"
    return stored.name, str(stored.iteration), written, amount(size), stored.format, state


def verify_all(found: list[Stored], say: Callable[[str], None]) -> bool:
    """Verify each checkpoint, report the result through `say`, and return whether any is
    damaged."""
    is_damaged = False
    for stored in found:
        if not stored.is_complete and not stored.is_newest:
            say(f"{stored.name}: incomplete (the save is in progress or was interrupted)")
            continue
        damages, checked = verify(stored)
        say(f"{stored.name}: damaged" if damages else f"{stored.name}: sound (checked: {checked})")
        for damage in damages:
            say(f"  {damage}")
        is_damaged |= bool(damages)
    return is_damaged
