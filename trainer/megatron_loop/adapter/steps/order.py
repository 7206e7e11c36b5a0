"""The evidence that a script's loop runs everstep's hooks, in the order that snapshots need."""

from __future__ import annotations

from types import FunctionType
from typing import Final

from everstep.trainer.megatron_loop.adapter import hooks, origins
from everstep.trainer.megatron_loop.adapter.names import Name

_IN_A_STEP: Final = ("train_step", "training_log", "checkpoint_and_decide_exit")


def why_not_followed() -> str:
    """Return why the script's own `train` will not run the hooks of a step, or "" if it may."""
    if not hooks.is_changed_by_script("train"):
        return ""
    unseen = {name: getattr(*Name.parse(name).place()) for name in _IN_A_STEP}
    for callee in origins.callees(getattr(*Name.parse("train").place())):
        is_megatrons = type(callee) is FunctionType and not origins.is_scripts(callee)
        known = callee.__qualname__ if is_megatrons else ""
        unseen = {name: it for name, it in unseen.items() if it is not callee and name != known}
        if known == "train" or not unseen:
            return ""
    return (
        f"the script replaces Megatron's train with a loop that does not call Megatron's "
        f"{' or '.join(unseen)}; call {', '.join(_IN_A_STEP)} in each step, or wrap train instead"
    )
