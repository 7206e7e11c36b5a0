"""The ``everstep`` command, with workers that sleep in proportion to their samples and shard.

Workers that compute on two shared cores would gain the time that a slow worker leaves unused. Real
GPUs do not.
"""

from __future__ import annotations

import time
from multiprocessing.connection import Connection
from typing import Any
from unittest.mock import patch

from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.cli import main as commands
from everstep.trainer.own_loop.launch import run_spec
from everstep.trainer.own_loop.step.worker_entry import worker_main

SAMPLE_SECONDS = 0.04
"""Simulated time of one sample through the whole model."""
WEIGHT_SECONDS = 6e-6
"""Simulated forward time per weight and sample."""


def main(in_layers: bool = False) -> None:
    """Run the everstep command line with the sleeping workers.

    With `in_layers`, each matmul sleeps in proportion to its size, so that slots wait for each
    other and pipelines fill.
    """
    with patch.object(run_spec, "worker_main", _in_layers if in_layers else _worker):
        commands.main()


def _in_layers(connection: Connection, spec: WorkerSpec) -> None:
    from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear

    def waiting(forward: Any) -> Any:
        def slow(linear: Any, hidden: Any, *more: Any, **options: Any) -> Any:
            seconds = WEIGHT_SECONDS * linear.weight.numel() * hidden.shape[1]
            time.sleep(seconds)
            outputs = forward(linear, hidden, *more, **options)
            outputs[0].register_hook(lambda _gradient: time.sleep(2 * seconds))
            return outputs

        return slow

    for layer_class in (ColumnParallelLinear, RowParallelLinear):
        layer_class.forward = waiting(layer_class.forward)
    worker_main(connection, spec)


def _worker(connection: Connection, spec: WorkerSpec) -> None:
    from everstep.ntp.uneven.comm.work_clock import WorkClock
    from everstep.trainer.own_loop.step.step_data import StepData

    batch_of = StepData.batch

    def waiting(data: StepData, current: Any, *args: Any) -> Any:
        batch = batch_of(data, current, *args)
        time.sleep(SAMPLE_SECONDS * sum(batch.sizes) / current.state.layout.degree)
        return batch

    def stretch(clock: WorkClock) -> None:
        time.sleep((time.monotonic() - clock._timestamps[-1]) * (clock.slowed - 1))

    with (
        patch.object(StepData, "batch", waiting),
        patch.multiple(WorkClock, _timestamp=lambda _: time.monotonic(), _stretch=stretch),
    ):
        worker_main(connection, spec)
