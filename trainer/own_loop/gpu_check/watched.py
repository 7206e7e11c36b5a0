"""The ``everstep`` command, with workers that profile a step or wait for lost workers.

A job's only worker profiles one step, and writes the results to the run's logs. In a larger job,
the workers pause until a lost worker is back. Otherwise a GPU would finish all steps before then.
"""

from __future__ import annotations

import json
import runpy
import time
from collections.abc import Iterable
from importlib import import_module
from multiprocessing.connection import Connection
from typing import Any
from unittest.mock import patch

from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.config.payload import Payload
from everstep.trainer.own_loop.launch import run_spec
from everstep.trainer.own_loop.step.worker_entry import worker_main
from everstep.trainer.selftest.gpu_check.session import is_emulated

ROUND = 6
"""Number of steps in which a worker is lost and returns. The last step waits for that worker."""
RETURN_SECONDS = 90.0
PROFILED = 17
"""The step that is profiled."""
SEEN = "seen.json"


def main() -> None:
    """Run the everstep command line with the instrumented workers."""
    with patch.object(run_spec, "worker_main", _worker):
        runpy.run_module("everstep", run_name="__main__")


def _worker(connection: Connection, spec: WorkerSpec) -> None:
    from everstep.trainer.own_loop.step.loop import StepLoop

    workers = Payload.model_validate_json(spec.payload).config.parallel.devices
    take_step = StepLoop._step

    def step(loop: StepLoop) -> None:
        machine = loop._worker.machine
        number = machine.session.step
        if number % ROUND == ROUND - 1 and len(loop.training.current.plan.placement) < workers:
            until = time.monotonic() + RETURN_SECONDS
            while not machine.wants_pause and time.monotonic() < until:
                time.sleep(0.02)
        if workers == 1 and number == PROFILED:
            spec.error_file.with_name(SEEN).write_text(json.dumps(_watch(loop, take_step)))
        else:
            take_step(loop)

    with patch.object(StepLoop, "_step", step):
        worker_main(connection, spec)


def _watch(loop: Any, take_step: Any) -> dict[str, float | None]:
    """Take a step, and return the bytes of GPU memory in use after it and at the peak.

    `idle` is the share of the step in which no kernel ran, or None if the profiler saw no kernels.
    """
    import torch
    from torch.autograd import DeviceType

    # The emulator has no profiler.
    device = None if is_emulated() else "cuda"
    with torch.autograd.profiler.profile(use_device=device, use_kineto=True) as profile:
        began = time.perf_counter()
        take_step(loop)
        torch.cuda.synchronize()
        microseconds = 1e6 * (time.perf_counter() - began)
    kernels = [event for event in profile.function_events if event.device_type == DeviceType.CUDA]
    busy = covered((event.time_range.start, event.time_range.end) for event in kernels)
    return {
        "held": torch.cuda.memory_allocated(),
        "peak": torch.cuda.max_memory_allocated(),
        "idle": 1 - busy / microseconds if kernels else None,
    }


def covered(spans: Iterable[tuple[float, float]]) -> float:
    """Return the total time that is covered by at least one of the (start, end) spans."""
    total, reached = 0.0, -float("inf")
    for start, end in sorted(spans):
        total += max(0.0, end - max(start, reached))
        reached = max(reached, end)
    return total


if __name__ == "__main__":
    # Workers import `_worker` by its name, and have a different `__main__`.
    import_module(f"{__package__}.watched").main()
