"""A bare megatron-core training loop: the yardstick of `benchmarks.overhead`.

Model, data, groups, gradient sync and optimizer are those of everstep. What is missing is what the
runtime adds: the commit vote, the session, the agent and controller, reports, digests of samples
and weights, and hooks for faults. `benchmarks.bare_job` starts its ranks.
"""

from __future__ import annotations

import time
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.bare_model import BareModel, layout_of
from benchmarks.ranks import LOOPBACK, STORE_TIMEOUT_SECONDS, give
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.ntp.comm.communicator import GroupSettings
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.groups import groups_of
from everstep.ntp.layout.sync_plan import plan_sync
from everstep.ntp.sync.bucket_sync import SyncGroups
from everstep.ntp.sync.grad_sync import GradientSync
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import cluster_devices
from everstep.trainer.step.device import take_device


class BareLoop:
    """One rank of the loop, whose process groups are made over the store at `address`."""

    def __init__(self, config: RunConfig, rank: int, size: int, address: str) -> None:
        device, backend = take_device(cluster_devices(config)[rank], config)
        self.config = config
        self.layout = layout_of(config)
        self.slot = self.layout.slots()[rank]
        health = config.health
        self.groups = ProcessGroups(
            GroupSettings(
                backend,
                LOOPBACK,
                health.rebuild_timeout_seconds,
                health.collective_timeout_seconds,
                device,
            )
        )
        store = RendezvousStore(address, STORE_TIMEOUT_SECONDS)
        names = [str(member) for member in range(size)]
        plan = plan_sync(self.layout)
        self.groups.adopt(groups_of(rank, self.layout, plan, 1), names, rank, 1, store, frozenset())
        self.model = BareModel(
            config, self.slot, self.groups.tensor, lambda name: self._sync.ready(name), device
        )
        self._sync = GradientSync(
            plan,
            self.layout,
            self.slot,
            {ref: other for other, ref in enumerate(self.layout.slots())},
            self.model.state.shards,
            SyncGroups(self.groups.world, self.groups.home),
            contributes_replicated=self.slot.slot
            == self.layout.replica(self.slot.replica).active[0],
            bucket_bytes=config.train.gradient_bucket_bytes,
        )

    def compute(self, step: int) -> float:
        """Compute and sum the gradients of `step`; returns this replica's sum of losses."""
        self._sync.begin(self.model.state.gradients, passes=self.model.passes)
        loss_sum = self.model.compute_gradients(step)
        self._sync.finish()
        return loss_sum


def train(
    connection: Connection, rank: int, size: int, address: str, payload: str, steps: Path
) -> None:
    """One rank: give when each step was done (by the monotonic clock), and its losses.

    The first rank adds a line to the file `steps` with each step.
    """
    config = RunConfig.model_validate_json(payload)
    loop = BareLoop(config, rank, size, address)
    ended_at: list[float] = []
    loss_sums: list[float] = []
    for step in range(config.train.steps):
        loss_sums.append(loop.compute(step))
        loop.model.apply_gradients(step)
        ended_at.append(time.monotonic())
        if rank == 0:
            with steps.open("a") as lines:
                lines.write(f"{step}\n")
    give(connection, (ended_at, loss_sums))
