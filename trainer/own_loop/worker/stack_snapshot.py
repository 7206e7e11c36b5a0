"""Snapshots of the training thread's stack and pending collective, taken from another thread."""

from __future__ import annotations

import json
import re
import threading
from collections import deque
from contextlib import suppress

import torch

from everstep.elastic.worker.stack_frames import FRAMES, training_frames
from everstep.health.events import DeviceId
from everstep.health.hangs import StackSnapshot, Wait
from everstep.ntp.uneven.comm.collective_log import Channel
from everstep.ntp.uneven.comm.communicator import Communicator
from everstep.ntp.uneven.comm.process_groups import ProcessGroups

PLUMBING = re.compile(
    r"/ntp/(common|uneven/comm)/|/torch/(distributed/|nn/modules/module|autograd/function)"
)
RARE = re.compile(
    r"/(convert_frame|compile_fx|autotuner|cpp_extension)\.py|/triton/compiler/|/trainer/own_loop/checkpoint/"
)
"""The pattern of source files whose stack frames show rare, slow work: compiling kernels or saving
a checkpoint."""


def stack_snapshot(
    device: DeviceId, groups: ProcessGroups, recorder: FlightRecorder
) -> StackSnapshot:
    """Return this worker's Python stack and the collective that it waits in, to diagnose a hang."""
    frames = training_frames()
    wait = None
    operation, begun = (
        groups.collective_log.waits_in,
        {group: group.begun.copy() for group in groups.communicators},
    )
    if pending := next(
        (marker for marker in groups.collective_log.awaited if not marker.is_reached()), None
    ):
        operation, begun = pending.operation, pending.begun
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
            _name(communicator, channel): number
            for communicator, numbers in begun.items()
            for channel, number in numbers.items()
        },
        strays=groups.collective_log.strays,
        is_rare=any(map(RARE.search, frames)),
        recorded=recorder.says(wait),
    )


def _name(within: Communicator, channel: Channel) -> str:
    if channel is None:
        return within.name
    return f"{within.name} from {_device(within, channel[0])} to {_device(within, channel[1])}"


def _device(within: Communicator, rank: int) -> str:
    return within.members[rank].partition("#")[0]


class FlightRecorder:
    """A reader of NCCL's flight recorder, which lists the collectives that a GPU has not finished.

    The recorder is read in a separate thread, because the read may hang when the GPU does.
    """

    def __init__(self) -> None:
        self._says = ""
        self._waits: deque[Wait | None] = deque(maxlen=6)
        self._reading = threading.Thread()

    def says(self, wait: Wait | None) -> str:
        """Describe the first unfinished NCCL collective in the flight recorder's latest dump.

        `wait` is the operation that the worker is waiting in. Returns "" without NCCL, and until
        the worker has been in the same operation for several consecutive calls. The dump is read in
        the background, so the result comes from an earlier call.
        """
        self._waits.append(wait)
        if wait is None or self._waits.count(wait) != self._waits.maxlen:
            self._says = ""
            return ""
        dump = getattr(torch._C._distributed_c10d, "_dump_nccl_trace_json", None)

        def read() -> None:
            with suppress(Exception):  # The format of the dump is not a public API.
                active = json.loads(dump(True, True)).get("entries", ()) if dump else ()
                form = "(NCCL: {profiling_name} {collective_seq_id} is {state})"
                self._says = form.format_map(active[0]) if active else ""

        if dump is not None and not self._reading.is_alive():
            self._reading = threading.Thread(target=read, daemon=True)
            self._reading.start()
        return self._says
