"""Spares a recovery the communicator of all ranks, which is the slowest one to connect.

Megatron needs it for barriers, the gradient norm, a few small values and a save's plans. These go
through a `Grid` instead, in two stages, on communicators that a step needs anyway. Such a
hierarchical sum rounds differently, so it is only for jobs whose bits fewer replicas have changed.

Any other operation connects the job-wide communicator after all. Each rank decides alone, but only
by what is the same on all of them.

This lasts until the next launch, and never applies with --deterministic-mode or torch 2.7.
At TP2 with the distributed optimizer, a rank thus connects five communicators at the start, one
when a replica leaves, and two when it returns. Userbuffers still connect a group of all ranks of
their own.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, Final

import torch
import torch.distributed as dist

from everstep.trainer.features.in_place.communicators.c10d import SHUTDOWN
from everstep.trainer.features.in_place.communicators.communicator import Communicator
from everstep.trainer.features.in_place.communicators.gate import Gate
from everstep.trainer.features.in_place.communicators.grid import Grid, is_grid
from everstep.trainer.features.in_place.communicators.sharing import ACROSS_REPLICAS, REPLICA

IS_POSSIBLE: Final = hasattr(dist.AllreduceOptions, "asyncOp")
"""Before 2.8, torch does not tell a group whether the caller waits at once."""


class HierarchicalCollectives:
    """Launches through `gate` for one `rank` of a world of `size`."""

    def __init__(self, gate: Gate, rank: int, size: int) -> None:
        self._gate = gate
        self._rank = rank
        self._size = size
        self.job_wide: dict[Any, Communicator] = {}
        """The groups that should not connect before they have to."""
        self._lines: dict[str, list[Sequence[int]]] = {REPLICA: [], ACROSS_REPLICAS: []}
        self._legs: dict[str, Any] = {}

    def add(
        self, description: str, ranks: Sequence[int], group: Any, communicator: Communicator | None
    ) -> None:
        """Note a group that may share, which has no `communicator` if this rank is no member."""
        if description in self._lines:
            self._lines[description].append(ranks)
            vars(self).pop("_grid", None)
            if communicator:
                self._legs[description] = group
        elif communicator and len(ranks) == self._size:
            self.job_wide[group] = communicator

    def launch(
        self, group: Any, name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Run a group's method as the gate does, but in two stages where that is possible."""
        if name == SHUTDOWN and group in self._legs.values():
            self.job_wide.clear()
        if name != SHUTDOWN and (communicator := self.job_wide.get(group)):
            if self._take(name, *args, *kwargs.values()):
                return None
            if not communicator.channels:
                # NCCL cannot use the memory that torch has cached since the first step.
                torch.cuda.empty_cache()
        return self._gate.launch(group, name, method, *args, **kwargs)

    @cached_property
    def _grid(self) -> Grid | None:
        rows, columns = self._lines[REPLICA], self._lines[ACROSS_REPLICAS]
        if not is_grid(rows, columns, self._size):
            return None
        return Grid(self._rank, rows, columns, self._legs[REPLICA], self._legs[ACROSS_REPLICAS])

    def _take(self, name: str, *arguments: Any) -> bool:
        """Run an operation in two stages, or return False."""
        options = arguments[-1] if arguments else None
        is_plain = not getattr(options, "asyncOp", True) and not self._gate.has_open_batch
        is_training = threading.current_thread() is threading.main_thread()
        if not (is_plain and is_training and (grid := self._grid)):
            return False
        match name, arguments:
            case "barrier", [_]:
                grid.barrier()
            case "allreduce", [[tensor], options] if options.reduceOp != dist.ReduceOp.PREMUL_SUM:
                grid.all_reduce(tensor, options.reduceOp)
            case "broadcast", [[tensor], options]:
                grid.broadcast(tensor, options.rootRank)
            case "allgather", [[outputs], [given], _] if len({it.shape for it in outputs}) == 1:
                grid.all_gather(outputs, given)
            case "_allgather_base" | "all_gather_single", [output, given, _] if given.numel():
                grid.all_gather_into(output, given)
            case "gather", [outputs, [given], options]:
                grid.gather(outputs[0] if outputs else [], given, options.rootRank)
            case "scatter", [[output], given, options]:
                grid.scatter(output, given[0] if given else [], options.rootRank)
            case _:
                return False
        return True
