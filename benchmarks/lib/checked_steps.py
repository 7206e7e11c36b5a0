"""The part of a step that the checks of its numbers take.

They take less than two runs of the same job differ on a shared machine. So they are timed where
they run: in steps of one replica (`benchmarks.lib.bare_model`), by the processor time of the
training thread, with whatever caches forward and backward leave to them. Each worker has a core of
its own.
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
from benchmarks.lib.ranks import LOOPBACK, STORE_TIMEOUT_SECONDS, give, run_ranks, say
from benchmarks.lib.samples import verdict
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.ntp.comm.communicator import GroupSettings
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import GroupAxis, GroupSpec
from everstep.trainer.config.run import RunConfig
from everstep.trainer.rerun.machine import RerunMachine
from everstep.trainer.rerun.results import StepResult
from everstep.trainer.rerun.spike import SpikeDetector
from everstep.trainer.rerun.state_digest import Compared, state_digest

DIGEST_EVERY = 10
DROPPED_STEPS = 5
PROGRESS_STEPS = 50
CHECKS = {
    "being ready to run a step again": 0.005,
    f"digests of the state, every {DIGEST_EVERY} steps": 0.01,
}
"""With the most that each may take of a step."""

Costs = tuple[float, float, float]
"""Seconds of a step, and processor seconds of either check in it."""


def cost_of_checks(config: RunConfig, steps: int, scratch: Path) -> Table:
    """What the checks take of a step in which nothing is wrong."""
    ranks: list[list[Costs]] = run_ranks(
        _train, config.parallel.devices, scratch, config.model_dump_json(), steps
    )
    seconds, *checks = zip(*(costs for rank in ranks for costs in rank), strict=True)
    step = median(seconds)
    table = Table(title=f"Steps of {step:.2f} s in which nothing is wrong, {len(ranks)} workers")
    for name in ("check", "ms a step", "quartiles", "% of a step", "at most", ""):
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
    """Sums the processor time of this thread in some places."""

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
        # Not `running`, which takes as long as this does.
        began = time.thread_time()
        PartialSums.gave(self, tensor)
        self._stopwatch.seconds += time.thread_time() - began


def _train(
    connection: Connection, rank: int, size: int, address: str, payload: str, steps: int
) -> None:
    """One rank: give the costs of its steps."""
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
            # One right after an update, and one before the next.
            for _ in range(2):
                state_digest(state)
        if step >= DROPPED_STEPS:
            costs.append((seconds, stopwatch.seconds, digests.seconds / DIGEST_EVERY))
        if rank == 0 and step % PROGRESS_STEPS == 0:
            say(connection, f"{step} of {DROPPED_STEPS + steps} steps are done")
    give(connection, costs)
