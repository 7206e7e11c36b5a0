"""Where a rank stands, as its heartbeat thread sees it. `health.hangs` finds the culprit from that.

Megatron's collectives are not visible to everstep, and a rank that waits for another one may block
in any line that launches a kernel or reads a result. But then its GPU has unfinished work, while
the GPU of a rank that is stuck in its own code has run dry.
"""

from __future__ import annotations

import re
import sysconfig
import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import torch
from torch.distributed import distributed_c10d

from everstep.elastic.worker.stack_snapshot import FRAMES, training_frames
from everstep.health.hangs import StackSnapshot
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around
from everstep.trainer.megatron_loop.assignment import Assignment

_PYTHON: Final = re.compile(rf"<|{re.escape(sysconfig.get_path('stdlib'))}/(?!\w+-packages/)")
_PLUMBING: Final = re.compile(
    r"/(trainer/(megatron_loop|script)|elastic/\w+)/"
    r"|/torch/(distributed/(distributed_c10d|c10d_logger)|nn/modules/module|autograd/|utils/_c)"
)
_IN_COLLECTIVE: Final = re.compile(
    r"/torch/(distributed/(distributed_c10d|rendezvous)\.py|cuda/\w+\.py:\d+ synchronize$)"
    # The link to guests is no group of torch.distributed. The host waits there while it connects.
    r"|/ntp/sync/guest_link\.py"
)
_IN_EVERSTEP: Final = re.compile(r"/trainer/megatron_loop/\w+\.py|/elastic/(rendezvous|snapshots)/")
"""Where a rank waits for votes and snapshots."""
_RARE: Final = re.compile(
    r"/(convert_frame|compile_fx|autotuner|cpp_extension)\.py|/triton/compiler/"
    r"|/torch/profiler/|/(dist_checkpointing|async_ckpt)/|/gpu_sniff_test\.py"
    r"| (create_cudagraphs|make_graphed_callables|check_param_hashes_across_dp_replicas)$"
)
"""What few steps do, and may take minutes."""


def identity_of(assignment: Assignment) -> StackSnapshot:
    """Whereabouts that say only which rank this is."""
    guest = assignment.guest.replicas[0] if assignment.guest else None
    device = assignment.spec.member.device
    return StackSnapshot(device, rank=assignment.rank, is_waiting=True, guest=guest)


class Locator:
    """Looks at the training thread of this rank. Only the heartbeat thread calls
    `stack_snapshot`."""

    def __init__(self, assignment: Assignment) -> None:
        self._assignment, self._identity = assignment, identity_of(assignment)
        self.stream: torch.cuda.Stream | None = None
        """The stream on which the rank computes; the training thread sets it."""
        self._thread = ThreadPoolExecutor(1, "gpu-idle", torch.cuda.set_device, (assignment.gpu,))
        self._drained: Future[None] | None = None
        self._asking, self._is_capturing = threading.Lock(), False
        around(torch.cuda.CUDAGraph, "capture_begin", self._begin_capture)
        around(torch.cuda.CUDAGraph, "capture_end", self._end_capture)

    def stack_snapshot(
        self, step: int, *, is_rare: bool, is_reading: bool, has_lasted: bool
    ) -> StackSnapshot:
        """The GPU and the process groups are asked only once the wait `has_lasted`. A rank that
        `is_reading` data waits for no other."""
        frames = [each for each in training_frames() if not _PYTHON.match(each)]
        shown = [each for each in frames if not _PLUMBING.search(each)] or frames
        if not has_lasted:
            self._drained = None
        is_waiting = not is_reading and (
            not has_lasted
            or any(map(_IN_COLLECTIVE.search, frames))
            or any(map(_IN_EVERSTEP.search, frames[:1]))
            or not self._is_gpu_idle()
        )
        return replace(
            self._identity,
            stack=tuple("/".join(each.split("/")[-2:]) for each in shown[:FRAMES]),
            begun=_collectives_begun() if has_lasted else {},
            is_rare=is_rare or self._is_capturing or any(map(_RARE.search, frames)),
            is_waiting=is_waiting,
            step=step,
        )

    def _is_gpu_idle(self) -> bool:
        if self.stream is None:
            return True
        drained = self._drained = self._drained or self._thread.submit(self._drain, self.stream)
        if wait([drained], self._assignment.spec.health.heartbeat_seconds / 4).not_done:
            return False
        self._drained = None
        return True

    def _drain(self, stream: torch.cuda.Stream) -> None:
        # `query` would hold Python's lock while the driver is blocked, and stop the heartbeats.
        with self._asking:
            if not self._is_capturing:
                stream.synchronize()

    def _begin_capture(self, call: Call) -> None:
        """A call of CUDA from another thread would ruin the capture of a graph."""
        with self._asking:
            self._is_capturing = True
        call()

    def _end_capture(self, call: Call) -> None:
        try:
            call()
        finally:
            self._is_capturing = False


def _collectives_begun() -> dict[str, int]:
    """How many collectives this rank has enqueued in each of its process groups."""
    begun = {}
    names: dict[Any, str] = dict(distributed_c10d._world.pg_names)
    for group, name in names.items():
        # Not every backend counts. The stages of a pipeline send different numbers of messages.
        with suppress(RuntimeError):
            if group.size() > 1 and "PIPELINE" not in group.group_desc:
                begun[f"{group.group_desc} ({name})"] = group._get_sequence_number_for_group()
    return begun
