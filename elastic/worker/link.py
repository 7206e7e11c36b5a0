"""A worker's connection to its agent: a socket, a thread that reads it, and a queue.

The training thread may be blocked inside a collective for as long as a dead peer's connection
lives, so another thread must learn that it should stop. The reader passes every message to
`on_message` first, in its own thread, and then queues it for the training thread. A plan arrives as
a change to the one before, which this worker has; the reader makes it whole.

Messages of the worker are sent in lists. One that is not awaited is kept until the next that is
sent, a heartbeat at the latest: it costs the training thread no system call, and does not wake the
agent. Messages keep their order.

A worker must not outlive its agent: end of file ends the process.
"""

from __future__ import annotations

import os
import queue
import threading
import traceback
from collections import deque
from collections.abc import Callable
from multiprocessing.connection import Connection

import msgspec

from everstep.elastic.protocol.messages import (
    Adopt,
    AgentMessage,
    FaultFiredNotice,
    Finalize,
    HealRequested,
    NewFault,
    Quiesce,
    SaveRequested,
    Stop,
    WorkerMessage,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import PlanHistory
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.updates import CheckUpdate

Received = (
    Quiesce | Adopt | SaveRequested | Finalize | Stop | FaultFiredNotice | NewFault | HealRequested
)
"""What the agent sends, with changes of plans made whole."""


class AgentLink:
    """Both directions of the line. `send` and `send_later` may be called from any thread.

    The reader passes a `CheckUpdate` to `on_check` alone, and a `ProfileRequested` to
    `on_profile`. Both must return at once.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._inbox: queue.SimpleQueue[Received] = queue.SimpleQueue()
        self._sending = threading.Lock()
        self._kept: deque[WorkerMessage] = deque()
        self._decoder = msgspec.msgpack.Decoder(AgentMessage)
        self._plans = PlanHistory()
        self.on_check: Callable[[CheckUpdate], None] = lambda _: None
        self.on_profile: Callable[[ProfileRequested], None] = lambda _: None

    def start(self, on_message: Callable[[Received], None]) -> None:
        """Begin to read."""
        reader = threading.Thread(
            target=self._read, args=(on_message,), name="agent-link", daemon=True
        )
        reader.start()

    def send(self, message: WorkerMessage) -> None:
        """Send `message` behind those that were kept.

        Returns once the kernel has the bytes, so they survive this process.
        """
        with self._sending:
            kept = [self._kept.popleft() for _ in range(len(self._kept))]
            self._connection.send_bytes(msgspec.msgpack.encode([*kept, message]))

    def send_later(self, message: WorkerMessage) -> None:
        """Keep this for the next `send`. It is lost if the process ends before, however it ends."""
        self._kept.append(message)

    def receive(self) -> Received:
        """The next message, waiting for it."""
        return self._inbox.get()

    def _read(self, on_message: Callable[[Received], None]) -> None:
        while True:
            try:
                data = self._connection.recv_bytes()
            except (EOFError, OSError):
                os._exit(1)
            try:
                if isinstance(message := self._decoder.decode(data), CheckUpdate):
                    self.on_check(message)
                    continue
                if isinstance(message, ProfileRequested):
                    self.on_profile(message)
                    continue
                received = self._whole(message)
                on_message(received)
            except BaseException:
                # A worker that no longer reads from its agent must end.
                traceback.print_exc()
                os._exit(1)
            self._inbox.put(received)

    def _whole(self, message: Received | PlanChange) -> Received:
        """Raises ValueError for a plan that cannot be what its author had."""
        if not isinstance(message, Adopt | PlanChange):
            return message
        self._plans.add(message)
        plan = self._plans.newest()
        assert plan is not None, "a plan was just taken"
        return Adopt(plan)
