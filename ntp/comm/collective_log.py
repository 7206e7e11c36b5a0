"""Which operations a rank has begun in its groups, and in which one it waits: for when all hang.

Operations are numbered by *channel*: the collectives of a group, or its messages from one rank to
another. The training thread writes here, and any other may read.

Over NCCL the host queues a whole step before it waits. It leaves a `Milestone` after backward and
after the gradient sync, so that a hang is attributed to the phase in which the GPU stands.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import ne
from typing import NamedTuple

import torch

from everstep.ntp.comm.communicator import Communicator
from everstep.ntp.comm.work_clock import WorkClock

Channel = tuple[int, int] | None
"""Sender and receiver; None: all of the group."""
Operation = tuple[Communicator, Channel, int, str, int]
"""With its number from 1, its name, and its elements where all members have as many, else 0."""


class Milestone(NamedTuple):
    """An `event` in the stream of a GPU, the `operation` before it, and what was `begun` then."""

    event: torch.cuda.Event
    gpu: int
    operation: Operation | None
    begun: dict[Communicator, dict[Channel, int]]

    def is_reached(self) -> bool:
        """Whether the GPU has finished all work before it. Any thread may ask."""
        # A thread starts on GPU 0, and would create a context there.
        torch.cuda.set_device(self.gpu)
        return bool(self.event.query())


class CollectiveLog:
    """`waits_in` is None outside of waits. `skips`: an injected fault has this rank leave out its
    next all-reduce within its replica. The milestones `ahead` were left since the host last waited
    for the GPU, and become `awaited` while it does."""

    def __init__(self, clock: WorkClock | None = None) -> None:
        self.clock = clock or WorkClock()
        self.waits_in: Operation | None = None
        self.skips = False
        self.awaited: list[Milestone] = []
        self.forget()

    def add(
        self, within: Communicator, channel: Channel, name: str, elements: int = 0
    ) -> Operation:
        """An operation begins."""
        number = within.begun[channel] = within.begun.get(channel, 0) + 1
        if channel is None and self._path is not None:
            self._path.append((within.name, name, elements))
        return within, channel, number, name, elements

    def run_ahead(self, of: Operation | None, communicators: Iterable[Communicator]) -> None:
        """The host continues without a wait for this operation."""
        event, begun = torch.cuda.Event(), {each: each.begun.copy() for each in communicators}
        event.record()
        self.ahead.append(Milestone(event, torch.cuda.current_device(), of, begun))

    def forget(self) -> None:
        """The layout changes, and with it the way through a step."""
        self.ahead: list[Milestone] = []
        self._path: list[tuple[str, str, int]] | None = None
        self._usual: list[tuple[str, str, int]] | None = None

    def begin_step(self) -> None:
        """Forward and backward begin."""
        self._usual, self._path = self._path, []
        self.clock.begin()

    def reach_boundary(self) -> None:
        """They are done. One that has left out its last collective strays only here."""
        self.clock.end()
        if self._path is not None:
            self._path.append(("", "boundary", 0))

    @property
    def strays(self) -> bool:
        """Whether the collectives of this step were others than those of the last one."""
        return any(map(ne, self._path or (), self._usual or ()))
