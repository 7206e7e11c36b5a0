"""Measures the fraction of a step that the numerical checks take.

The checks take less time than two runs of one job differ by on a shared machine. So they are timed
directly, as CPU time of the training thread in the steps of one replica
(`benchmarks.lib.bare_model`). They see the caches as forward and backward leave them. Each worker
has its own core.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median, quantiles

import torch
from rich.table import Table

from benchmarks.lib.bare_model import CPU, BareModel
from benchmarks.lib.samples import verdict
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import GroupAxis, GroupSpec
from everstep.ntp.uneven.comm.communicator import GroupSettings
from everstep.ntp.uneven.comm.partial_sums import PartialSums
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.trainer.config.run import RunConfig
from everstep.trainer.numerics.spike import SpikeDetector
from everstep.trainer.own_loop.rerun.machine import RerunMachine
from everstep.trainer.own_loop.rerun.results import StepResult
from everstep.trainer.own_loop.rerun.state_digest import Compared, state_digest
from everstep.trainer.selftest.ranks import LOOPBACK, STORE_TIMEOUT_SECONDS, give, run_ranks, say

DIGEST_EVERY = 10
DROPPED_STEPS = 5
PROGRESS_STEPS = 50
CHECKS = {
    "bookkeeping for reruns": 0.005,
    f"digests of the state, every {DIGEST_EVERY} steps": 0.01,
}
"""Each check, with the largest fraction of a step that it may take."""

Costs = tuple[float, float, float]
"""The seconds of a step, and the CPU seconds of each of the two checks in it."""


def cost_of_checks(config: RunConfig, steps: int, scratch: Path) -> Table:
    """Return a table of the checks' cost in steps without faults."""
    ranks: list[list[Costs]] = run_ranks(
        _train, config.parallel.devices, scratch, config.model_dump_json(), steps
    )
    seconds, *checks = zip(*(costs for rank in ranks for costs in rank), strict=True)
    step = median(seconds)
    table = Table(title=f"Steps of {step:.2f} s without faults, {len(ranks)} workers")
    for name in ("check", "ms per step", "quartiles", "% of a step", "target", ""):
        table.add_column(name, justify="right")
    for (name, most), taken in zip(CHECKS.items(), checks, strict=True):
        low, middle, high = quantiles(taken, n=4)
        table.add_row(
            name,
            f"{middle * 1e3:.2f}",
            f"{low * 1e3:.2f} to {high * 1e3:.2f}",
            f"{middle / step * 100:.2f}",
            f"{most * 100:.1f}",
            verdict(middle, most * step),
        )
    return table


class _Stopwatch:
    """An accumulator of this thread's CPU time."""

    def __init__(self) -> None:
        self.seconds = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        began = time.thread_time()
        yield
        self.seconds += time.thread_time() - began


class _TimedSums(PartialSums):
    def __init__(self, stopwatch: _Stopwatch) -> None:
        super().__init__()
        self._stopwatch = stopwatch

    def gave(self, tensor: torch.Tensor) -> None:
        # The context manager `running` would take as long as the timed call.
        began = time.thread_time()
        PartialSums.gave(self, tensor)
        self._stopwatch.seconds += time.thread_time() - began


def _train(
    connection: Connection, rank: int, size: int, address: str, payload: str, steps: int
) -> None:
    """Train on one rank, and report the costs of its steps."""
    config = RunConfig.model_validate_json(payload)
    limit, ranks = STORE_TIMEOUT_SECONDS, tuple(range(size))
    groups = ProcessGroups(GroupSettings("gloo", LOOPBACK, limit, limit, CPU))
    specs = [GroupSpec(GroupAxis.WORLD, (), ranks), GroupSpec(GroupAxis.TENSOR, (0,), ranks)]
    groups.adopt(specs, [*map(str, ranks)], rank, 1, RendezvousStore(address, limit), frozenset())
    model = BareModel(config, SlotRef(0, rank), groups.tensor)
    state = [Compared.of(flat, model.state.shards.sharded) for flat in model.state.persistent]
    costs: list[Costs] = []
    stopwatch = _Stopwatch()
    groups.tensor.sums = sums = _TimedSums(stopwatch)
    machine = RerunMachine(RerunConfig(), 1, 1, 0.0, None)
    spikes = SpikeDetector(config.spike)
    for step in range(DROPPED_STEPS + steps):
        began = time.perf_counter()
        stopwatch.seconds = 0.0
        with stopwatch.running():
            sums.begin(again=False)
            machine.begin(step)
        loss = model.compute_gradients(step)
        with stopwatch.running():
            result = StepResult((loss, loss), loss, 1.0)
            machine.judge(result, result.anomaly(spikes.bounds), 1, is_whole=True)
            spikes.observe(loss, 1.0, 0)
        model.apply_gradients(step)
        seconds = time.perf_counter() - began
        digests = _Stopwatch()
        with digests.running():
            # One digest is taken right after an update, and one before the next update.
            for _ in range(2):
                state_digest(state)
        if step >= DROPPED_STEPS:
            costs.append((seconds, stopwatch.seconds, digests.seconds / DIGEST_EVERY))
        if rank == 0 and step % PROGRESS_STEPS == 0:
            say(connection, f"{step} of {DROPPED_STEPS + steps} steps are done")
    give(connection, costs)
