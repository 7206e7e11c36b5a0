"""Follows the CUDA graphs of one run of the script, because they may contain collectives.

A replay launches those without torch or the gate seeing them, so it adds what its capture launched
to the tallies. And NCCL's abort, although it ends their kernels at once, returns only when every
graph that has captured the communicator is destroyed.
"""

from __future__ import annotations

import threading
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

import torch

from everstep.trainer.base import unwinding
from everstep.trainer.base.errors import Interrupted
from everstep.trainer.features.in_place.communicators.communicator import Communicator
from everstep.trainer.features.in_place.communicators.gate import Gate
from everstep.trainer.features.in_place.communicators.tally import Tally
from everstep.trainer.hooks.wrapping import Call, around

_Launches = dict[Communicator, Tally]


class Graphs:
    """Once the `gate` is closed, no graph is captured or replayed."""

    def __init__(self, gate: Gate, communicators: dict[Any, Communicator]) -> None:
        self._gate = gate
        self._communicators = communicators
        self._captured: WeakKeyDictionary[torch.cuda.CUDAGraph, _Launches] = WeakKeyDictionary()
        self._before: _Launches = {}
        self._using = threading.RLock()
        self.is_capturing = False
        """It stays set if a capture fails or is interrupted, which torch does not clean up."""

    @property
    def exist(self) -> bool:
        """Whether there is anything to destroy."""
        return bool(self._captured)

    def capture_begin(self, call: Call) -> None:
        """Note what the communicators have launched so far."""
        if not self._gate.admits(self._begin):
            unwinding.leave(Interrupted())
        call()

    def capture_end(self, call: Call) -> None:
        """Note what the capture has added to that."""
        call()
        self._gate.admits(partial(self._end, call.arguments["self"]))

    def replay(self, call: Call) -> None:
        """Count the graph's operations and launch them, or raise Interrupted."""
        # Unlike a launch, a replay that is stuck need not delay the abort that frees it.
        with self._using:
            if self._gate.admits(partial(self._count, call.arguments["self"])):
                call()
                return
        unwinding.leave(Interrupted())

    def reset(self, call: Call) -> None:
        """Destroy one graph, which the script may do while another thread is in `destroy`."""
        with self._using:
            self._captured.pop(call.arguments["self"], None)
            call()

    def destroy(self) -> None:
        """Destroy all graphs once their replays have ended, which may take an abort."""
        with self._using:
            torch.cuda.synchronize()
            for graph in list(self._captured):
                graph.reset()

    def _begin(self) -> None:
        self.is_capturing = True
        self._before = {it: it.launched() for it in self._communicators.values()}

    def _end(self, graph: torch.cuda.CUDAGraph) -> None:
        after = {it: it.launched() for it in self._before}
        self._captured[graph] = {
            it: after[it].since(old) for it, old in self._before.items() if after[it] != old
        }
        self.is_capturing = False

    def _count(self, graph: torch.cuda.CUDAGraph) -> None:
        for communicator, launches in self._captured.get(graph, {}).items():
            communicator.count_replay(launches)


_current: Graphs | None = None


def intercept(graphs: Graphs | None) -> None:
    """Pass the calls of all CUDA graphs to `graphs`, or to nobody."""
    global _current
    _current = graphs
    _patch_torch()


@cache
def _patch_torch() -> None:
    def route(name: str, call: Call) -> Any:
        return getattr(graphs, name)(call) if (graphs := _current) else call()

    for name in "capture_begin", "capture_end", "replay", "reset":
        around(torch.cuda.CUDAGraph, name, partial(route, name))
