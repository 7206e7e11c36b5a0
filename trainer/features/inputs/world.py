"""Stops a job whose script gives torch.distributed another rank or world size than the plan's."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist

from everstep.trainer.base.refusal import MustNotTrain
from everstep.trainer.hooks.wrapping import Call


@dataclass(frozen=True)
class PlannedWorld:
    """The hooks that check that this process is rank `rank` of `size`."""

    rank: int
    size: int

    def join(self, call: Call) -> Any:
        """Check before the rendezvous, which would wait for ranks that do not exist."""
        rank = _given(call, "rank", self.rank)
        size = _given(call, "world_size", self.size)
        # A script may convert a model in a world of its own, before it joins the job's.
        if size > 1:
            self._check(rank, size)
        return call()

    def set_up(self, call: Call) -> Any:
        if dist.is_initialized():
            self._check(dist.get_rank(), dist.get_world_size())
        return call()

    def _check(self, rank: int, size: int) -> None:
        if (rank, size) != (self.rank, self.size):
            raise MustNotTrain(
                f"The script runs as rank {rank} of {size}, but was started with RANK={self.rank} "
                f"and WORLD_SIZE={self.size}. Let it use these variables and LOCAL_RANK, instead "
                "of those of mpirun or Slurm, such as OMPI_COMM_WORLD_RANK or SLURM_PROCID"
            )


def _given(call: Call, name: str, default: int) -> int:
    value = call.arguments.get(name)
    return int(os.environ.get(name.upper(), default) if value in (None, -1) else value)
