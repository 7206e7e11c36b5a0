"""A probe of everstep's time in a rank. It also runs with earlier commits.

In the training thread, a clock runs while any everstep function is active, including its callees.
It pauses in the Megatron functions that everstep wraps, so a new wrapper is counted without being
listed here. The emulator's Python is counted separately. `sys.monitoring` reports these calls. The
clock stands still in its callbacks, and what remains of their cost is measured on an empty function
and subtracted.
"""

from __future__ import annotations

import gc
import json
import sys
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from importlib import import_module
from pathlib import Path
from threading import get_ident
from time import monotonic, sleep, thread_time
from types import CodeType
from typing import Any, Final
from unittest.mock import patch

import everstep.trainer
from benchmarks.host_time.gil import Holds

WARM_STEPS, LEARNING_STEPS, STEPS, DETAILED_STEPS = 4, 1, 11, 3
ALL_STEPS = WARM_STEPS + LEARNING_STEPS + 2 * STEPS + DETAILED_STEPS + 2
LONG_STEP_MICROBATCHES, MICROBATCH_SECONDS, STANDSTILL_SECONDS = 40, 0.25, 5.0
MALLOCS, LARGE_BYTES = 16, 2000
EVERSTEP: Final = f"{Path(everstep.trainer.__file__).parents[1]}/"
OURS, EMULATOR, PROBE, MEGATRON = "everstep", "emulator", "probe", "Megatron"
WRAPPED: Final = {
    "forward_backward_no_pipelining",
    "main.<locals>.forward_step",
    "_loss",
    "DotProductAttention.forward",
    "TEDotProductAttention.forward",
    "RowParallelLinear.forward",
    "TELinear.forward",
    "RerunDataIterator.__next__",
    "RerunStateMachine.validate_result",
}
"""The job's own functions that everstep calls other than through its hooks."""

_monitoring: Any = vars(sys).get("monitoring")
Seconds = dict[str, float]


def _owner_of(code: CodeType, caller: CodeType) -> str | None:
    if "/emulator/" in code.co_filename:
        return EMULATOR
    if code.co_filename.startswith(EVERSTEP):
        return OURS
    is_hooked = caller.co_qualname == "Call.__call__" or (
        caller.co_qualname.startswith("Patch.") and caller.co_name == "entry"
    )
    # The generated `__init__` of a dataclass has no file.
    return (
        MEGATRON
        if (is_hooked and code.co_filename != "<string>") or code.co_qualname in WRAPPED
        else None
    )


def _empty() -> None:
    pass


def _sort_freed_memory() -> None:
    """Have glibc sort the blocks that others have freed, which it leaves to the next large malloc.

    One call sorts up to 10,000. Without everstep, Megatron's next allocation would take that time.
    """
    for _ in range(MALLOCS):
        bytearray(LARGE_BYTES)


def _long_step(recorder: Holds) -> Generator[None, None, list[float]]:
    """Return the heartbeat's share of the GIL while a step reads microbatches, and while it hangs.

    The step's first module waits for these microbatches, as the host does for a large model's.
    """
    from megatron.core.rerun_state_machine import RerunDataIterator
    from torch.nn.modules.module import register_module_forward_pre_hook

    shares: list[float] = []

    def share_during(work: Callable[[], None]) -> float:
        recorder.take()
        began = monotonic()
        work()
        held = sum(own for thread, own, _ in recorder.take() if thread == "heartbeat")
        return held / (monotonic() - began)

    def read() -> None:
        microbatches = RerunDataIterator(iter(range(LONG_STEP_MICROBATCHES)))
        for _ in range(LONG_STEP_MICROBATCHES):
            next(microbatches)
            sleep(MICROBATCH_SECONDS)

    def prolong(*_: object) -> None:
        hook.remove()
        shares.append(share_during(read))
        sleep(1)
        shares.append(share_during(lambda: sleep(STANDSTILL_SECONDS)))

    hook = register_module_forward_pre_hook(prolong)
    yield
    return shares


class Probe:
    """A profiler of the thread that creates it."""

    def __init__(self) -> None:
        self._thread, self._tool, events = get_ident(), _monitoring.PROFILER_ID, _monitoring.events
        self._events = events.PY_START | events.PY_RESUME | events.PY_RETURN | events.PY_YIELD
        self._borders: list[CodeType] = [_empty.__code__]
        """The functions at which the time passes from one owner to another."""
        self._ours: list[CodeType] = []
        self._accounts: dict[int, str] = {id(_empty.__code__): PROBE}
        """To whom each function's time is charged, by the id of its code, which is slow to hash."""
        self._stack: list[tuple[CodeType | None, str]] = [(None, MEGATRON)]
        self._spans: list[tuple[str, float]] = []
        self._since = 0.0
        self._locals: list[object] = []
        _monitoring.use_tool_id(self._tool, __name__)

    def measure(self, done: Callable[[dict[str, Any]], None]) -> Iterator[object]:
        """Yield for each step, outside of everstep's wrappers. Pass the results to `done`."""
        yield from range(WARM_STEPS)
        self._listen(self._learn, self._forget)
        _monitoring.set_events(self._tool, self._events | _monitoring.events.PY_UNWIND)
        yield from range(LEARNING_STEPS)
        # A function may end with an exception, which Python reports only for all functions or none.
        _monitoring.set_events(self._tool, _monitoring.events.PY_UNWIND)

        # The probe's own records would cause a collection in every step, on anybody's time.
        gc.disable()
        self._listen(self._enter, self._leave)
        totals = yield from self._time(STEPS, self._borders)
        for code in self._ours:
            self._accounts[id(code)] = f"{Path(code.co_filename).name} {code.co_qualname}"
        functions = yield from self._time(DETAILED_STEPS, self._borders + self._ours)
        _monitoring.set_events(self._tool, 0)
        gc.collect()
        gc.enable()

        recorder, holds = Holds(), []
        for step in range(STEPS):
            yield step
            holds.append(recorder.take())
        heartbeat = yield from _long_step(recorder)
        done({"totals": totals, "functions": functions, "holds": holds, "heartbeat": heartbeat})

    def _listen(self, enters: Callable[..., None], leaves: Callable[..., None]) -> None:
        events = _monitoring.events
        for event in events.PY_START, events.PY_RESUME:
            _monitoring.register_callback(self._tool, event, enters)
        for event in events.PY_RETURN, events.PY_YIELD, events.PY_UNWIND:
            _monitoring.register_callback(self._tool, event, leaves)

    def _learn(self, code: CodeType, _: int) -> None:
        if get_ident() == self._thread and (owner := _owner_of(code, sys._getframe(2).f_code)):
            self._accounts[id(code)] = owner
            if (owner == OURS) != (self._stack[-1][1] == OURS):
                self._borders.append(code)
            if owner == OURS:
                self._ours.append(code)
            self._stack.append((code, owner))

    def _forget(self, code: CodeType, *_: object) -> None:
        if get_ident() == self._thread and self._stack[-1][0] is code:
            self._stack.pop()

    def _time(self, steps: int, codes: Iterable[CodeType]) -> Generator[int, None, list[Seconds]]:
        for code in codes:
            _monitoring.set_local_events(self._tool, code, self._events)
        found = []
        for step in range(steps):
            yield step
            assert len(self._stack) == 1, f"The probe has missed the end of {self._stack}."
            found.append(self._settle())
        for code in codes:
            _monitoring.set_local_events(self._tool, code, 0)
        return found

    def _settle(self) -> Seconds:
        """Return the seconds on each account since the last call."""
        self._locals.clear()
        for _ in range(100):
            _empty()
        spans, self._spans = self._spans, []
        cost = min(seconds for account, seconds in spans if account == PROBE)
        found: Seconds = defaultdict(float)
        for account, seconds in spans:
            if account not in (MEGATRON, PROBE):
                found[account] += seconds - cost
                found[PROBE] += cost
        return found

    def _enter(self, code: CodeType, _: int) -> None:
        now = thread_time()
        if get_ident() == self._thread:
            caller, account = self._stack[-1][1], self._accounts[id(code)]
            self._spans.append((caller, now - self._since))
            is_megatrons = (caller, account) == (MEGATRON, EMULATOR)
            self._stack.append((code, MEGATRON if is_megatrons else account))
            if caller == MEGATRON and not is_megatrons:
                _sort_freed_memory()
            self._since = thread_time()

    def _leave(self, code: CodeType, _: int, __: object) -> None:
        now = thread_time()
        if get_ident() == self._thread and self._stack[-1][0] is code:
            self._spans.append((account := self._stack.pop()[1], now - self._since))
            if account in (MEGATRON, EMULATOR):
                # Python frees a function's tensors after this event, on its caller's time.
                self._locals.extend(sys._getframe(1).f_locals.values())
                if self._stack[-1][1] not in (MEGATRON, EMULATOR):
                    _sort_freed_memory()
            self._since = thread_time()


def install(results: str) -> None:
    """Probe the rank whose script calls this, and write the file `results` before its last step."""
    from megatron.training import ft_integration

    # --against may name a release. Those up to 0.10.0 have another folder, and up to 0.5.0 a file.
    folder = "features" if Path(EVERSTEP, "trainer/features").exists() else "megatron_loop"
    snapshots = import_module(f"everstep.trainer.{folder}.snapshots")
    if hasattr(snapshots, "__path__"):
        snapshots = import_module(".snapshots", snapshots.__name__)
    laid_out = patch.object(snapshots, "lay_out", wraps=snapshots.lay_out).start()

    def write(found: dict[str, Any]) -> None:
        found["tensors"] = len(laid_out.call_args.args[0])
        found["source"] = EVERSTEP
        Path(results).write_text(json.dumps(found))

    steps = Probe().measure(write)
    # Megatron's loop makes this call once before each step, and everstep does not wrap it.
    ft_integration.on_training_step_start = lambda **_: next(steps, None)
