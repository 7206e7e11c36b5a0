"""A log of the operations that a rank has started and is waiting in, used to diagnose hangs.

Operations are numbered per *channel*. A channel is either the collectives of a group, or the
group's messages from one rank to another. The training thread writes the log, and any thread may
read it.

On NCCL the host queues a whole step before it waits. It records a `Milestone` after the backward
pass and after the gradient sync, so that a hang is attributed to the phase in which the GPU is
stuck.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import ne
from typing import NamedTuple

import torch

from everstep.ntp.uneven.comm.communicator import Communicator
from everstep.ntp.uneven.comm.work_clock import WorkClock

Channel = tuple[int, int] | None
"""The sender and receiver of point-to-point messages, or None for the group's collectives."""
Operation = tuple[Communicator, Channel, int, str, int]
"""An operation's communicator, channel, sequence number (from 1), name and element count. The count
is 0 unless it must be the same on all members."""


class Milestone(NamedTuple):
    """A CUDA `event` that completes when the GPU has finished a queued NCCL `operation`.

    `begun` counts the operations that had been started when the event was recorded.
    """

    event: torch.cuda.Event
    gpu: int
    operation: Operation | None
    begun: dict[Communicator, dict[Channel, int]]

    def is_reached(self) -> bool:
        """Return whether the GPU has finished all work before this CUDA event. Thread-safe."""
        # A thread starts on GPU 0, and would create a context there.
        torch.cuda.set_device(self.gpu)
        return bool(self.event.query())


class CollectiveLog:
    """One rank's log of collectives and point-to-point operations."""

    def __init__(self, clock: WorkClock | None = None) -> None:
        self.clock = clock or WorkClock()
        self.waits_in: Operation | None = None
        """The operation that the host is waiting in, or None outside of waits."""
        self.skips = False
        """Whether an injected fault makes this rank skip its next tensor-parallel all-reduce."""
        self.awaited: list[Milestone] = []
        """The milestones of `ahead` while the host is waiting for the GPU."""
        self.forget()

    def add(
        self, within: Communicator, channel: Channel, name: str, elements: int = 0
    ) -> Operation:
        """Record the start of an operation, and return it with its sequence number."""
        number = within.begun[channel] = within.begun.get(channel, 0) + 1
        if channel is None and self._path is not None:
            self._path.append((within.name, name, elements))
        return within, channel, number, name, elements

    def run_ahead(self, of: Operation | None, communicators: Iterable[Communicator]) -> None:
        """Record a CUDA event that completes when the GPU finishes the queued operation `of`."""
        event, begun = torch.cuda.Event(), {comm: comm.begun.copy() for comm in communicators}
        event.record()
        self.ahead.append(Milestone(event, torch.cuda.current_device(), of, begun))

    def forget(self) -> None:
        """Clear the recorded sequence of collectives, which changes with the layout."""
        self.ahead: list[Milestone] = []
        """The milestones recorded since the host last waited for the GPU."""
        self._path: list[tuple[str, str, int]] | None = None
        self._usual: list[tuple[str, str, int]] | None = None

    def begin_step(self) -> None:
        """Record the start of a step's forward and backward passes."""
        self._usual, self._path = self._path, []
        self.clock.begin()

    def reach_boundary(self) -> None:
        """Log the end of the backward pass after the collectives that this step has started.

        With this entry, a rank that skipped its last collective has a different log than in the
        previous step.
        """
        self.clock.end()
        if self._path is not None:
            self._path.append(("", "boundary", 0))

    @property
    def strays(self) -> bool:
        """Whether this step's collectives differ from those of the previous step."""
        return any(map(ne, self._path or (), self._usual or ()))
