"""Takes stack snapshots of a rank, from which `health.hangs` finds the rank that caused a hang.

everstep cannot see Megatron's collectives, and a rank that waits for another rank may block in any
line that launches a kernel or reads a result. But a waiting rank's GPU has unfinished work, whereas
the GPU of a rank that is stuck in its own code is idle.
"""

from __future__ import annotations

import re
import sysconfig
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from typing import Final

import torch

from everstep.elastic.worker.stack_frames import FRAMES, training_frames
from everstep.health.hangs import StackSnapshot
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.cuda_calls import use_gpu
from everstep.trainer.features.hangs.collective_timer import CollectiveTimer
from everstep.trainer.features.hangs.host_work import HostWork
from everstep.trainer.features.in_place.communicators import status
from everstep.trainer.hooks.wrapping import Call, around
from everstep.trainer.script.libraries import WORKER_FOLDERS

_PYTHON: Final = re.compile(rf"<|{re.escape(sysconfig.get_path('stdlib'))}/(?!\w+-packages/)")
_PLUMBING: Final = re.compile(
    rf"/(everstep/trainer/({'|'.join(WORKER_FOLDERS)}|script)|elastic/\w+)/"
    r"|/torch/(distributed/(distributed_c10d|c10d_logger)|nn/modules/module|autograd/|utils/_c)"
)
_IN_COLLECTIVE: Final = re.compile(
    r"/torch/distributed/(distributed_c10d|rendezvous)\.py"
    # The link to guests is not a torch.distributed group. The host waits there while it connects.
    r"|/ntp/padded/guest_link\.py"
)
_AWAITS_GPU: Final = re.compile(r"/torch/cuda/\w+\.py:\d+ synchronize$")
_IN_EVERSTEP: Final = re.compile(
    r"/everstep/trainer/(worker|rank|votes|base)/|/elastic/(rendezvous|snapshots)/"
    r"|/trainer/features/(checkpoints|hangs|metrics|numerics|reduced_tp|snapshots)/\w+\.py"
    r"|/trainer/features/\w+/(save_files/|shards/|step_reports|\w+/(joint_writes|flips)\.py)"
)
"""The source files of everstep in which a rank waits for votes, saves and in-memory snapshots.

The features' other files wrap functions of Megatron and torch, in which a rank may itself be stuck.
"""
_RARE: Final = re.compile(
    r"/(convert_frame|compile_fx|autotuner|cpp_extension)\.py|/triton/compiler/"
    r"|/torch/profiler/|/(dist_checkpointing|async_ckpt)/|/gpu_sniff_test\.py"
    r"| (create_cudagraphs|make_graphed_callables|check_param_hashes_across_dp_replicas)$"
)
"""The stack frames of work that occurs in few steps and may take minutes, such as compilation."""
_AWAITS_HELPERS: Final = re.compile(r"/torch/utils/data/|/_inductor/async_compile\.py|/filelock/")
"""The stack frames in which a rank sleeps while another process reads data or compiles for it."""
_AWAITS_SNAPSHOT: Final = re.compile(r"/snapshots\.py:\d+ before_update$")
"""The wait for the copy of a snapshot, which first pins its memory if that is new."""
_ADDED_WORK: Final = re.compile(
    r"/trainer/features/\w+/(save_files/|shards/|(snapshots|pinned_buffers|traces)\.py)"
    r"|/resume\.py:\d+ _load$|/elastic/snapshots/|/gpu_usage/profiler\.py"
)
"""The stack frames in which everstep loads or takes a snapshot, or writes a profile."""


def identity_of(assignment: RankContext) -> StackSnapshot:
    """Return a stack snapshot with no stack, which only says which rank this is."""
    guest = assignment.guest.replicas[0] if assignment.guest else None
    device = assignment.spec.member.device
    return StackSnapshot(device, rank=assignment.rank, is_waiting=True, guest=guest)


class Locator:
    """Finds where this rank's training thread is, for hang diagnosis.

    Only the heartbeat thread takes stack snapshots.
    """

    def __init__(self, gpu: Callable[[], int], heartbeat_seconds: float) -> None:
        self._heartbeat_seconds = heartbeat_seconds
        self.stream: torch.cuda.Stream | None = None
        """The stream on which the rank computes. The training thread sets it."""
        self.host_worked_at = 0.0
        """When the host was last seen at work in a long wait, for example on a file."""
        self.everstep_worked_at = 0.0
        """When the rank was last seen in long work that it would not have under torchrun."""
        self.timer = CollectiveTimer()
        self._frames: list[str] = []
        self._begun: dict[str, int] = {}
        self._host_work = HostWork()
        self._thread = ThreadPoolExecutor(1, "gpu-idle", lambda: use_gpu(gpu()))
        self._drained: Future[None] | None = None
        self._asking = threading.Lock()
        self._is_capturing = False
        around(torch.cuda.CUDAGraph, "capture_begin", self._begin_capture)
        around(torch.cuda.CUDAGraph, "capture_end", self._end_capture)

    def stack_snapshot(
        self,
        identity: StackSnapshot,
        step: int,
        *,
        is_rare: bool,
        is_reading: bool,
        has_lasted: bool,
        is_cold: bool = False,
    ) -> StackSnapshot:
        """Return the training thread's stack, and whether the thread waits for another rank.

        The GPU and the flight recorder are queried only if `has_lasted` is true, which means that
        the rank has made no progress for some time. `is_reading` means that the rank is in its data
        loader, and so is not waiting for another rank.
        """
        frames = [frame for frame in training_frames() if not _PYTHON.match(frame)]
        shown = [frame for frame in frames if not _PLUMBING.search(frame)] or frames
        if not has_lasted:
            self.forget_wait()
        now = time.monotonic()
        begun = status.collectives_begun()
        is_in_collective = any(map(_IN_COLLECTIVE.search, frames))
        is_pending = has_lasted and not is_reading and (is_in_collective or not self._is_gpu_idle())
        is_waiting = not is_reading and (
            not has_lasted
            or is_pending
            or any(map(_AWAITS_GPU.search, frames))
            or any(map(_IN_EVERSTEP.search, frames[:1]))
        )
        is_on_host = has_lasted and not is_pending
        is_working = is_on_host and self._is_host_working(frames, is_waiting)
        has_rare_work = self._is_capturing or any(map(_RARE.search, frames))
        if is_working:
            self.host_worked_at = now
        if is_on_host and any(map(_ADDED_WORK.search, frames)):
            self.everstep_worked_at = now

        # Until the GPU is queried, only the stack shows whether the rank is still in the same wait.
        is_same_wait = begun == self._begun and (
            is_pending if has_lasted else frames == self._frames
        )
        self._frames = frames
        self._begun = begun
        exceeded = self.timer.exceeded(status.timeouts(), now, has_moved=not is_same_wait)
        return replace(
            identity,
            stack=tuple("/".join(frame.split("/")[-2:]) for frame in shown[:FRAMES]),
            begun=begun if has_lasted else {},
            unfinished=status.first_unfinished() if has_lasted else {},
            is_rare=is_rare or has_rare_work,
            is_preparing=(is_cold and is_working) or (has_rare_work and not is_waiting),
            exceeded_timeout=exceeded if is_pending else 0.0,
            is_waiting=is_waiting,
            step=step,
        )

    def forget_wait(self) -> None:
        """Drop what the GPU and the host have shown in an earlier long wait."""
        self._drained = None
        self._host_work = HostWork()

    def drain_gpu(self) -> Future[None]:
        """Wait for all streams of the GPU in the background. Any thread may call this."""
        return self._thread.submit(self._drain, torch.cuda.synchronize)

    def _is_host_working(self, frames: list[str], is_waiting: bool) -> bool:
        if is_waiting:
            # A host that waits for its GPU uses the CPU too, so its threads say nothing.
            return any(map(_AWAITS_SNAPSHOT.search, frames))
        return self._host_work.is_under_way() or any(map(_AWAITS_HELPERS.search, frames))

    def _is_gpu_idle(self) -> bool:
        if self.stream is None:
            return True
        self._drained = self._drained or self._thread.submit(self._drain, self.stream.synchronize)
        if wait([self._drained], self._heartbeat_seconds / 4).not_done:
            return False
        self._drained = None
        return True

    def _drain(self, synchronize: Callable[[], None]) -> None:
        # `query` would hold the GIL while the driver is blocked, and so stop the heartbeats.
        with self._asking:
            if not self._is_capturing:
                synchronize()

    def _begin_capture(self, call: Call) -> None:
        """Stop GPU queries, because a CUDA call from another thread would break a graph capture."""
        with self._asking:
            self._is_capturing = True
        call()

    def _end_capture(self, call: Call) -> None:
        try:
            call()
        finally:
            self._is_capturing = False
