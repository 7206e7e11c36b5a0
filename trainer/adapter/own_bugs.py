"""The one rule that tells a bug of everstep's from the errors that only pass through its code.

An error belongs to the innermost frame that neither is a library's nor merely forwards a call. It
is a bug if that frame is everstep's, unless it is of the machine or comes from a `raise` statement.

A changed Megatron may also raise in its own frames: if everstep has called it in the old way, or if
it cannot unpack what a hook has returned in place of its function.
"""

from __future__ import annotations

import dis
import inspect
import sys
import traceback
from itertools import dropwhile, takewhile
from types import CodeType, FrameType
from typing import Final, NamedTuple

from everstep.health.error_causes import ErrorCause, cause_of_crash, chain_of, device_error
from everstep.trainer.adapter import features
from everstep.trainer.base.errors import classify, describe
from everstep.trainer.features.numerics.recomputation.feature import RECOMPUTATION
from everstep.trainer.features.numerics.replay.feature import REPLAYS
from everstep.trainer.features.numerics.sums.feature import SUMS
from everstep.trainer.features.reduced_tp.guest_model.feature import REDUCED_TP
from everstep.trainer.features.snapshots.training_state.feature import SNAPSHOTS
from everstep.trainer.features.steps.order import Bypassed
from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.patches import Patch
from everstep.trainer.hooks.wrapping import Call

MAX_FRAMES: Final = 12
_LIBRARIES: Final = {"torch", "numpy", *sys.stdlib_module_names}
_WORK_FOR_SCRIPT: Final = (
    *("torch.autograd", "torch.distributed", "torch.utils.data"),
    *("everstep.trainer.script", "everstep.trainer.tools.selftest"),
    *("everstep.trainer.tools.emulator.engine", "everstep.trainer.tools.emulator.graphs"),
    *("everstep.trainer.inspection.private_files", "everstep.trainer.inspection.stand_ins"),
    "everstep.trainer.features.in_place.communicators",
    *(f"everstep.trainer.hooks.{name}" for name in ("imports", "preloading", "tripwires")),
)
"""The modules that run the script's code, imports and collectives, and so raise its errors."""
_TAKE_APART: Final = ("UNPACK_", "BINARY_", "LOAD_CONST", "LOAD_SMALL_INT", "LOAD_ATTR")
_PACKAGES: Final = {
    **dict.fromkeys(("snapshots", "training_state", "added_state"), SNAPSHOTS),
    **dict.fromkeys(("reduced_tp", "guest_model"), REDUCED_TP),
    "sums": SUMS,
    "recomputation": RECOMPUTATION,
    "replay": REPLAYS,
}
"""The features whose code also runs in the hooks of others, by the name of their packages."""


class Bug(NamedTuple):
    """An unexpected error of everstep's own code."""

    summary: str
    """A clause with the error, its feature and its line."""
    traceback: str
    feature: str
    """What the job must do without, or "" if that is all hooks."""


class _Place(NamedTuple):
    frame: FrameType
    line: int
    offset: int

    @property
    def module(self) -> str:
        return str(self.frame.f_globals.get("__name__"))

    @property
    def instruction(self) -> str:
        return dis.opname[self.frame.f_code.co_code[self.offset]]

    @property
    def is_ours(self) -> bool:
        return self.module.startswith("everstep.") and not self.module.startswith(_WORK_FOR_SCRIPT)

    @property
    def is_library(self) -> bool:
        package = self.module.partition(".")[0]
        return package in _LIBRARIES and not self.module.startswith(_WORK_FOR_SCRIPT)


def bug_in(error: BaseException) -> Bug | None:
    """Return the bug of everstep's that has raised `error`, or None if something else has."""
    if device_error(error) or classify(error)[0] is not ErrorCause.SCRIPT:
        return None
    for link in chain_of(error, with_handled=False):
        text = describe(link)
        is_of_machine = cause_of_crash(text) is not ErrorCause.SCRIPT or "start new thread" in text
        is_expected = isinstance(link, OSError | StopIteration) or not isinstance(link, Exception)
        places = _places_of(link)
        blamed = _from_culprit(places)
        if is_of_machine or is_expected or not blamed:
            return None
        if isinstance(link, Bypassed):
            return _bug(link, places, blamed, None, "")._replace(summary=str(link))
        if hook := _hook_with_unfit_result(places[0]):
            what = f"returned what the caller of {hook.co_qualname} cannot use:"
            return _bug(link, places, blamed, hooks.feature_of(hook), what)
        if isinstance(link, TypeError | AttributeError | KeyError):
            blamed = _from_own_call(blamed) or blamed
        if blamed[0].is_ours or hooks.feature_of(blamed[0].frame.f_code):
            is_refusal = blamed[0].is_ours and blamed[0].instruction == "RAISE_VARARGS"
            if is_refusal and not isinstance(link, AssertionError):
                return None
            own = [blamed[0], *takewhile(lambda it: it.is_ours or it.is_library, blamed[1:])]
            feature = next(filter(None, map(_feature_at, own)), None)
            return _bug(link, places, blamed, feature, "raised")
    return None


def _places_of(error: BaseException) -> list[_Place]:
    """Return the frames of an error from the innermost on, with those that it has yet to pass."""
    places: list[_Place] = []
    trace = error.__traceback__
    while trace is not None:
        places.insert(0, _Place(trace.tb_frame, trace.tb_lineno, trace.tb_lasti))
        trace = trace.tb_next
    while places and (caller := places[-1].frame.f_back):
        places.append(_Place(caller, caller.f_lineno, caller.f_lasti))
    return places


def _from_culprit(places: list[_Place]) -> list[_Place]:
    """Drop the inner frames that have only done what their callers asked for."""
    is_in_hooks = False
    for index, place in enumerate(places):
        code = place.frame.f_code
        unpacks = place.instruction == "CALL_FUNCTION_EX"
        if is_in_hooks:
            is_in_hooks = code.co_name not in ("entry", "wrapped")
        elif code is Call.__call__.__code__ and unpacks:
            is_in_hooks = not place.frame.f_locals["self"].has_other_names
        elif not (place.is_library or (unpacks and code.co_flags & inspect.CO_VARARGS)):
            return places[index:]
    return []


def _from_own_call(places: list[_Place]) -> list[_Place]:
    """Drop Megatron's frames if everstep has called them with its own arguments, or return []."""
    rest = [*dropwhile(lambda it: it.is_library or it.module.startswith("megatron."), places)]
    return rest if rest and rest[0].is_ours and rest[0].instruction != "CALL_FUNCTION_EX" else []


def _hook_with_unfit_result(place: _Place) -> CodeType | None:
    """Return the hook whose result `place` has failed to take apart, right after the call."""
    answer = Patch.last_answer
    if answer is None or answer.caller is not place.frame.f_code:
        return None
    code = dis.get_instructions(answer.caller)
    since = [it.opname for it in code if answer.offset < it.offset <= place.offset]
    takes_apart = since and all(name.startswith(_TAKE_APART) for name in since)
    return getattr(answer.hook, "__code__", None) if takes_apart else None


def _bug(
    error: BaseException,
    places: list[_Place],
    blamed: list[_Place],
    feature: hooks.Feature | None,
    verb: str,
) -> Bug:
    culprit = blamed[0]
    part = f"code for {feature.name}" if feature else "own code"
    text = describe(error)
    callers = [it for it in blamed[1:] if it.module != Call.__module__]
    shown = places[: places.index(culprit) + 1] + callers[:MAX_FRAMES]
    stack = traceback.StackSummary.extract((it.frame, it.line) for it in reversed(shown))
    return Bug(
        f"everstep's {part} {verb} {text} (in line {culprit.line} of {culprit.module})",
        "".join(["Traceback (most recent call last):\n", *stack.format(), text]),
        features.name_in_bans(feature) if feature else "",
    )


def _feature_at(place: _Place) -> hooks.Feature | None:
    package = place.module.rpartition(".")[0].rpartition(".")[2]
    return _PACKAGES.get(package) or hooks.feature_of(place.frame.f_code)
