"""The command ``everstep``, with workers that are watched and that wait for lost ones.

A worker that is alone profiles some steps, and leaves what it saw in its run's logs. Others hold
their job up until a lost worker is back: a GPU would take all steps in the time that this needs.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from multiprocessing.connection import Connection
from typing import Any
from unittest.mock import patch

from benchmarks.gpu_check.session import is_emulated
from benchmarks.lib.common import run_main
from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.cli import main as commands
from everstep.trainer.config.payload import Payload
from everstep.trainer.launch import run_spec
from everstep.trainer.step.worker_entry import worker_main

ROUND = 6
"""Steps in which a worker is lost and comes back; the last one waits for it."""
RETURN_SECONDS = 90.0
PROFILED = 17
"""The step that is profiled."""
SEEN = "seen.json"


def main() -> None:
    """Carry the command line out."""
    with patch.object(run_spec, "worker_main", _worker):
        commands.main()


def _worker(connection: Connection, spec: WorkerSpec) -> None:
    from everstep.trainer.step.loop import StepLoop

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
    kernels = [each for each in profile.function_events if each.device_type == DeviceType.CUDA]
    busy = covered((each.time_range.start, each.time_range.end) for each in kernels)
    return {
        "held": torch.cuda.memory_allocated(),
        "peak": torch.cuda.max_memory_allocated(),
        "idle": 1 - busy / microseconds if kernels else None,
    }


def covered(spans: Iterable[tuple[float, float]]) -> float:
    """The time in which at least one of these (start, end) lasts."""
    total, reached = 0.0, -float("inf")
    for start, end in sorted(spans):
        total += max(0.0, end - max(start, reached))
        reached = max(reached, end)
    return total


if __name__ == "__main__":
    run_main(main)
