"""The evidence that the loop runs everstep's hooks, in the order that snapshots need.

Before the job starts, the loop's code must refer to the hooked functions. Then each step, save and
load must really pass them, since a function may remain in a Megatron that no longer calls it.
"""

from __future__ import annotations

from collections.abc import Callable
from types import FunctionType
from typing import Final

from everstep.trainer.hooks import copies, hooks, library, origins
from everstep.trainer.hooks.names import Name

USE_TESTED: Final = "use a version of Megatron that this everstep was tested with"
_IN_CHECKPOINTS: Final = "so everstep cannot tell what its checkpoints keep"
LOAD_BYPASSED: Final = (
    f"this Megatron loads without calling load_checkpoint, {_IN_CHECKPOINTS}; {USE_TESTED}"
)
SAVE_BYPASSED: Final = (
    f"this Megatron saves without calling save_checkpoint, {_IN_CHECKPOINTS}; {USE_TESTED}"
)


class Bypassed(RuntimeError):
    """Raised when the loop has left out a function without which no hook is safe."""

    def __init__(self, what: str, function: str) -> None:
        super().__init__(f"the training loop {what} without calling Megatron's {function}")


def why_not_followed() -> str:
    """Return why the loop that is now in Megatron's place cannot run the hooks, or ""."""
    copies.find_train()
    calls: dict[str, tuple[str, ...]] = dict(copies.CALLS)
    # A script's own version need not save at all.
    if not hooks.is_changed_by_script("checkpoint_and_decide_exit"):
        calls["checkpoint_and_decide_exit"] = ("save_checkpoint_and_time",)
    for caller, needed in calls.items():
        if not Name.parse(caller).missing() and (unused := _unused(caller, needed)):
            if not hooks.is_changed_by_script(caller):
                return f"this Megatron's {caller} does not call {' or '.join(unused)}; {USE_TESTED}"
            return (
                f"the script's {caller} does not call Megatron's {' or '.join(unused)}; wrap "
                f"Megatron's {caller} instead of replacing it, or add what it lacks"
            )
    return ""


def _unused(caller: str, needed: tuple[str, ...]) -> list[str]:
    """Return those `needed` functions that neither `caller` nor one that it wraps refers to."""
    unseen = {it: Name.parse(it).in_use() for it in needed if not Name.parse(it).missing()}
    # The search is shallow, so it begins again where the script's wrappers end.
    starts = [Name.parse(caller).in_use()]
    for start in starts:
        for callee in origins.callees(start):
            found = _name_in_loop(callee)
            unseen = {name: it for name, it in unseen.items() if it is not callee and name != found}
            if not unseen:
                return []
            if found == caller and callee not in starts:
                starts.append(callee)
    return [*unseen]


def _name_in_loop(function: object) -> str:
    """Return the name of a function that the loop or its copy defines and that is hooked, or ""."""
    if type(function) is not FunctionType:
        return ""
    name = function.__name__
    home = function.__globals__
    is_copied = copies.is_loops(home) and any(vars(it) is home for it in copies.modules_with(name))
    return name if is_copied or home.get("__name__") == library.current().LOOP else ""


class StepOrder:
    """The hooks that the current step has passed. `complain` is told which one it has missed."""

    def __init__(self, complain: Callable[[str], None]) -> None:
        self._complain = complain
        self._begun: int | None = None
        self._logged = self._ended = -1
        self._has_passes = False
        self.has_stepped = self.has_updated = False
        """Whether `train_step` has been called, and whether the learning rate has advanced."""

    def unended_before(self, step: int) -> int | None:
        """Return the earlier step that the loop has left without ending it, if there is one."""
        if self._begun is None or self._begun >= step:
            return None
        self._complain(
            f"iteration {self._begun + 1} did not end with Megatron's checkpoint_and_decide_exit; "
            "call it after every train_step"
        )
        return self._begun

    def begin(self, step: int) -> None:
        """Note a call of `train_step`."""
        self._begun = step
        self.has_stepped = True
        self._has_passes = False

    def end_passes(self) -> None:
        """Note that the schedule has returned, so the optimizer waits for the snapshot's copy."""
        self._has_passes = True

    def log(self, step: int) -> bool:
        """Note that a step is logged, and return whether that is the first time."""
        # RL may log steps that only generate.
        if self.has_updated and not self.has_stepped:
            raise Bypassed("has taken a step", "train_step")
        is_first = step != self._logged
        self._logged = step
        return is_first

    def lacks_log(self, step: int) -> bool:
        """Return whether a step that is about to end was never logged."""
        if is_lacking := self.log(step):
            self._complain(
                f"iteration {step + 1} did not call Megatron's training_log; call it between "
                "train_step and checkpoint_and_decide_exit"
            )
        return is_lacking

    def end(self, step: int) -> bool:
        """Note that a step ends, and return whether that is the first time."""
        if self._begun is not None and not self._has_passes:
            self._complain(
                "the script's train_step did not run the schedule that it was given, so its update "
                "could overtake a snapshot; assign your schedule to get_forward_backward_func in "
                "Megatron's training module instead"
            )
        is_first = step != self._ended
        self._begun = None
        self._ended = step
        return is_first
