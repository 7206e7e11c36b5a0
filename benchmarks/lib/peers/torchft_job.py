"""A rank under torchft. Each replica is a separate replica group, started by its own torchrun.

A failed rank takes its replica out of the quorum, and the other replicas continue without that
replica's samples. Only collectives use the job's timeout. The manager's timeout must be longer, or
a rank would give up while another rank of its replica still waits for a collective to time out.

The job's settings are ``default``, or the seconds between a manager's heartbeats.
"""

from __future__ import annotations

import os
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torchft import Manager, ProcessGroupGloo

from benchmarks.lib.bare_model import BareModel
from benchmarks.lib.peers.reports import Reporter
from benchmarks.lib.peers.training import RaiseOnRequest, begin
from everstep.ntp.layout.geometry import SlotRef


def main() -> None:
    """Train to the end."""
    job = begin()
    dist.init_process_group("gloo", timeout=job.timeout)
    slot = SlotRef(int(os.environ["REPLICA_GROUP_ID"]), dist.get_rank())
    assert dist.group.WORLD is not None
    model = BareModel(job.config, slot, dist.group.WORLD)
    reporter = Reporter(job.fifo, slot.replica, slot.slot)
    request = RaiseOnRequest(reporter)

    def load(saved: dict[str, torch.Tensor]) -> None:
        for tensor, name in zip(model.state.persistent, saved, strict=True):
            tensor.copy_(saved[name])

    def state() -> dict[str, torch.Tensor]:
        return {str(number): tensor for number, tensor in enumerate(model.state.persistent)}

    heartbeat: dict[str, Any] = {}
    if job.settings != "default":
        heartbeat["heartbeat_interval"] = timedelta(seconds=float(job.settings))
    manager = Manager(
        pg=ProcessGroupGloo(timeout=job.timeout),
        load_state_dict=load,
        state_dict=state,
        min_replica_size=1,
        replica_id=f"replica{slot.replica}",
        hostname="127.0.0.1",
        # All replicas are initialized identically.
        init_sync=False,
        **heartbeat,
    )
    while (step := manager.current_step()) < job.config.train.steps:
        manager.start_quorum()
        model.compute_gradients(step)
        request.raise_if_asked(manager._quorum_id, step)
        manager.allreduce(model.gradients, reduce_op=dist.ReduceOp.SUM).wait()
        if manager.should_commit():
            model.apply_gradients(step)
            # Each quorum is an attempt. torchft has no public name for the quorum's ID.
            reporter.report(manager._quorum_id, step)


if __name__ == "__main__":
    main()
