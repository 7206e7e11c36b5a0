"""Measures the time that everstep's code takes in an ordinary step of a job on Megatron's loop.

This module is also the ``everstep`` command, with a probe in each rank. The job has one rank, which
therefore has all duties: it counts the votes, reads the loss, and writes to TensorBoard if that is
installed.

In the training thread, a clock runs while any everstep function is active, including its callees.
The clock pauses only in the Megatron functions that everstep wraps, so a new wrapper is counted
without being listed here. `sys.monitoring` reports these calls, and its overhead is included in the
results. The background threads are measured in later steps, without `sys.monitoring`.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median, quantiles
from types import CodeType
from typing import Any, Final
from unittest.mock import patch

import everstep.trainer
from benchmarks.lib.common import progress, run_main, scratch_folder
from benchmarks.lib.megatron_jobs import launchers
from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.cli import main as commands
from everstep.trainer.megatron_loop import entry
from everstep.trainer.megatron_loop.entry import worker_main

TARGET_MILLISECONDS, TARGET_TENSORS = 2.0, 1000
LEARNING_STEPS, STEPS = 5, 30
"""In the first steps the probe learns where everstep is entered. Each measurement takes `STEPS`."""
LIMIT_SECONDS = 900.0
FOUND = "host-time.json"
EVERSTEP: Final = f"{Path(everstep.trainer.__file__).parents[1]}/"
WRAPPED: Final = {
    "train_step",
    "training_log",
    "forward_step_calc_loss",
    "backward_step",
    "checkpoint_and_decide_exit",
    "forward_backward_no_pipelining",
    "main.<locals>.forward_step",
    "DotProductAttention.forward",
    "TEDotProductAttention.forward",
    "RerunDataIterator.__next__",
    "RerunStateMachine.should_run_forward_backward",
    "RerunStateMachine.should_checkpoint_and_exit",
    "FileWriter.add_event",
}
"""Functions that the job also calls without everstep. An unlisted one counts as everstep's time."""


class Probe:
    """A profiler of its own thread and then of the other threads, which passes its results to
    `done`.
    """

    def __init__(self, done: Callable[[dict[str, Any]], None]) -> None:
        self._done, self._thread, self._step = done, threading.get_ident(), 0
        self._monitoring = monitoring = vars(sys)["monitoring"]
        self._tool, events = monitoring.PROFILER_ID, monitoring.events
        self._stack: list[CodeType] = []
        self._borders: dict[CodeType, bool] = {}
        """The functions at which the clock starts (True) or stops."""
        self._is_running, self._cpu, self._wall, self._spans = False, 0.0, 0.0, 0
        self._steps: list[tuple[float, float, int]] = []
        self._began, self._after = 0.0, ""
        self._parts: defaultdict[str, float] = defaultdict(float)
        """CPU time in all steps, by the wrapped function that it was spent before or after."""
        self._threads_before: Counter[str] = Counter()
        monitoring.use_tool_id(self._tool, __name__)
        self._events = events.PY_START | events.PY_RESUME | events.PY_RETURN | events.PY_YIELD
        self._listen(self._learn, self._forget)

    def _listen(self, enters: Callable[..., None], leaves: Callable[..., None]) -> None:
        events, register = self._monitoring.events, self._monitoring.register_callback
        for event in events.PY_START, events.PY_RESUME:
            register(self._tool, event, enters)
        for event in events.PY_RETURN, events.PY_YIELD, events.PY_UNWIND:
            register(self._tool, event, leaves)

    def step_begins(self) -> None:
        """Note the start of a step. Call this method outside of everstep's wrappers."""
        monitoring, self._step = self._monitoring, self._step + 1
        if self._step == LEARNING_STEPS - 1:
            monitoring.set_events(self._tool, self._events | monitoring.events.PY_UNWIND)
        elif self._step == LEARNING_STEPS + 1:
            monitoring.set_events(self._tool, 0)
            self._stack.clear()
            self._listen(self._enter, self._leave)
            for code in self._borders:
                monitoring.set_local_events(self._tool, code, self._events)
        elif LEARNING_STEPS + 1 < self._step <= LEARNING_STEPS + STEPS + 1:
            assert not self._stack, f"The probe has missed the end of {self._stack}."
            self._steps.append((self._cpu, self._wall, self._spans))
            self._cpu, self._wall, self._spans = 0.0, 0.0, 0
        if self._step == LEARNING_STEPS + STEPS + 1:
            for code in self._borders:
                monitoring.set_local_events(self._tool, code, 0)
            self._threads_before = _background_seconds()
        elif self._step == LEARNING_STEPS + 2 * STEPS + 1:
            threads = _background_seconds() - self._threads_before
            self._done({"steps": self._steps, "parts": self._parts, "threads": threads})

    def _learn(self, code: CodeType, _: int) -> None:
        is_ours = code.co_filename.startswith(EVERSTEP)
        if threading.get_ident() == self._thread and (is_ours or code.co_qualname in WRAPPED):
            if is_ours != (bool(self._stack) and self._stack[-1].co_filename.startswith(EVERSTEP)):
                self._borders[code] = is_ours
            self._stack.append(code)

    def _forget(self, code: CodeType, *_: object) -> None:
        if threading.get_ident() == self._thread and self._stack and self._stack[-1] is code:
            self._stack.pop()

    def _enter(self, code: CodeType, _: int) -> None:
        if threading.get_ident() == self._thread:
            self._stack.append(code)
            self._run(self._borders[code], code)

    def _leave(self, code: CodeType, *_: object) -> None:
        if threading.get_ident() == self._thread and self._stack and self._stack[-1] is code:
            self._stack.pop()
            self._run(bool(self._stack) and self._borders[self._stack[-1]], code)

    def _run(self, is_running: bool, border: CodeType) -> None:
        if is_running and not self._is_running:
            self._spans, self._after = self._spans + 1, border.co_qualname
            self._wall -= time.perf_counter()
            self._began = time.thread_time()
        elif self._is_running and not is_running:
            seconds = time.thread_time() - self._began
            self._wall += time.perf_counter()
            self._cpu += seconds
            self._parts[self._after if self._after in WRAPPED else border.co_qualname] += seconds
        self._is_running = is_running


def _background_seconds() -> Counter[str]:
    """Return the CPU time of Python's other threads, by name."""
    seconds: Any = Counter()
    for thread in threading.enumerate():
        if thread.ident and thread is not threading.current_thread():
            clock = time.pthread_getcpuclockid(thread.ident)
            seconds[thread.name.removesuffix("_0")] += time.clock_gettime(clock)
    return Counter(seconds)


def _probed_worker(connection: Connection, spec: WorkerSpec) -> None:
    from everstep.trainer.megatron_loop import snapshots
    from everstep.trainer.megatron_loop.snapshot_layout import lay_out
    from everstep.trainer.script import snapshot as user_code

    run_script = user_code.run_script

    def write(found: dict[str, Any]) -> None:
        found["tensors"] = len(laid_out.call_args.args[0])
        spec.error_file.with_name(FOUND).write_text(json.dumps(found))

    def run_probed(path: str) -> None:
        from megatron.training import training

        probe, microbatches = Probe(write), training.update_num_microbatches

        def update_num_microbatches(*given: Any, **named: Any) -> None:
            # Megatron's loop makes this call once before each step, and everstep does not wrap it.
            if named.get("consistency_check"):
                probe.step_begins()
            microbatches(*given, **named)

        training.update_num_microbatches = update_num_microbatches
        run_script(path)

    with (
        patch.object(snapshots, "lay_out", wraps=lay_out) as laid_out,
        patch.object(user_code, "run_script", run_probed),
    ):
        worker_main(connection, spec)


def report() -> None:
    """Run the job, and print the results."""
    if not launchers.has_megatron_training():
        progress(f"The host time is not measured, because it needs {launchers.NEEDED}.")
        return
    # A layer has 12 parameters. Each has a master weight and two moments, and in torch a step.
    layers = -(-TARGET_TENSORS // (12 * (3 if launchers.has_engine() else 4)))
    flags = [
        launchers.TINY,
        f"--num-layers {layers} --train-iters {LEARNING_STEPS + 2 * STEPS + 1}",
    ]
    with scratch_folder() as scratch:
        if has_tensorboard := find_spec("tensorboard") is not None:
            flags.append(f"--tensorboard-dir {scratch}/tensorboard")
        launcher, folder = launchers.everstep(("-m", __name__)), scratch / "job"
        records = launchers.run(launcher, folder, 1, *flags, limit_seconds=LIMIT_SECONDS)
        found = json.loads((folder / "run" / "logs" / FOUND).read_text())
    cpu, wall, spans = zip(*found["steps"], strict=True)
    print(
        f"everstep's time in a step of {1e3 * records.step_seconds:.0f} ms on "
        f"{'a GPU' if launchers.has_real_gpus() else 'an emulated GPU'}: {found['tensors']} "
        f"tensors, {layers} layers, {launchers.MICROBATCHES} microbatches, "
        f"{'with' if has_tensorboard else 'without'} TensorBoard"
    )
    for name, seconds in ("CPU time", cpu), ("wall time", wall):
        low, middle, high = (1e3 * value for value in quantiles(seconds))
        print(
            f"training thread, {name}: {middle:.2f} ms (quartiles {low:.2f} and {high:.2f}; "
            f"target {TARGET_MILLISECONDS:g})"
        )
    print(f"The probe's own cost is in these times, for {median(spans):.0f} spans per step.")
    _print_means("training thread, around Megatron's functions", found["parts"])
    _print_means("background threads", found["threads"])


def _print_means(title: str, seconds: dict[str, float]) -> None:
    print(f"{title}: {1e3 * sum(seconds.values()) / STEPS:.2f} ms of CPU time per step")
    for name in sorted(seconds, key=seconds.__getitem__, reverse=True):
        print(f"{1e3 * seconds[name] / STEPS:8.2f}  {name}")


def main() -> None:
    """Run the everstep command line with the probed workers."""
    with patch.object(entry, "worker_main", _probed_worker):
        commands.main()


if __name__ == "__main__":
    run_main(main)
