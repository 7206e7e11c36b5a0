"""Where the training thread stands, as another thread of its process sees it."""

from __future__ import annotations

import json
import re
import sys
import threading
import traceback
from collections import deque
from contextlib import suppress

import torch

from everstep.health.events import DeviceId
from everstep.health.hangs import StackSnapshot, Wait
from everstep.ntp.comm.collective_log import Channel
from everstep.ntp.comm.communicator import Communicator
from everstep.ntp.comm.process_groups import ProcessGroups

FRAMES = 8
PLUMBING = re.compile(r"/ntp/comm/|/torch/(distributed/|nn/modules/module|autograd/function)")
RARE = re.compile(
    r"/(convert_frame|compile_fx|autotuner|cpp_extension)\.py|/triton/compiler/|/trainer/checkpoint/"
)
"""Files in which kernels are compiled, or state is saved."""


def stack_snapshot(
    device: DeviceId, groups: ProcessGroups, recorder: FlightRecorder
) -> StackSnapshot:
    """Those of the worker on `device`."""
    frames = training_frames()
    wait = None
    operation, begun = (
        groups.collective_log.waits_in,
        {e: e.begun.copy() for e in groups.communicators},
    )
    if behind := next(
        (each for each in groups.collective_log.awaited if not each.is_reached()), None
    ):
        operation, begun = behind.operation, behind.begun
    if operation is not None:
        within, channel, number, name, elements = operation
        ends = {_device(within, rank) for rank in channel or ()} - {str(device)}
        limit = within.wait_timeout.total_seconds() if within.wait_timeout else None
        name += f" of {elements} elements" if elements else ""
        wait = Wait(_name(within, channel), number, name, "".join(ends), limit)
    return StackSnapshot(
        device,
        stack=tuple("/".join(f.split("/")[-2:]) for f in frames if not PLUMBING.search(f))[:FRAMES],
        wait=wait,
        begun={
            _name(each, channel): number
            for each, numbers in begun.items()
            for channel, number in numbers.items()
        },
        strays=groups.collective_log.strays,
        is_rare=any(map(RARE.search, frames)),
        recorded=recorder.says(wait),
    )


def training_frames() -> list[str]:
    """The Python frames of the training, innermost first, each as ``file:line function``."""
    # On a GPU backward runs in a thread of torch, which Python has not started.
    started = {each.ident for each in threading.enumerate() if "Dummy" not in each.name}
    tops, main = sys._current_frames(), threading.main_thread().ident
    threads = [*(tops.keys() - started), main or 0]
    try:
        return [
            f"{frame.f_code.co_filename}:{line} {frame.f_code.co_name}"
            for thread in threads
            for frame, line in traceback.walk_stack(tops[thread])
        ]
    finally:
        # `tops` holds this function's frame, which holds `tops`. That cycle would keep the frames
        # of the training thread, and their tensors, alive until the next garbage collection.
        tops.clear()


def _name(within: Communicator, channel: Channel) -> str:
    if channel is None:
        return within.name
    return f"{within.name} from {_device(within, channel[0])} to {_device(within, channel[1])}"


def _device(within: Communicator, rank: int) -> str:
    return within.members[rank].partition("#")[0]


class FlightRecorder:
    """NCCL's record of what the device has not finished. It is read in a thread of its own, as that
    may hang with the device."""

    def __init__(self) -> None:
        self._says = ""
        self._waits: deque[Wait | None] = deque(maxlen=6)
        self._reading = threading.Thread()

    def says(self, wait: Wait | None) -> str:
        """What the reading before found; nothing without NCCL, or unless a wait lasts."""
        self._waits.append(wait)
        if wait is None or self._waits.count(wait) != self._waits.maxlen:
            self._says = ""
            return ""
        dump = getattr(torch._C._distributed_c10d, "_dump_nccl_trace_json", None)

        def read() -> None:
            with suppress(Exception):  # Its form is not public.
                active = json.loads(dump(True, True)).get("entries", ()) if dump else ()
                form = "(NCCL: {profiling_name} {collective_seq_id} is {state})"
                self._says = form.format_map(active[0]) if active else ""

        if dump is not None and not self._reading.is_alive():
            self._reading = threading.Thread(target=read, daemon=True)
            self._reading.start()
        return self._says
