"""A worker's connection to its agent: a socket and a reader thread.

The training thread may be blocked in a collective for as long as the connection to a dead peer
stays open, so another thread has to receive the order to stop. The reader thread passes each
message to `on_message`. A plan arrives as a change to the previous plan, and the reader rebuilds
the complete plan.

The worker sends its messages in lists, in order. A message that nobody waits for is buffered until
the next send, at the latest until the next heartbeat. Such a message costs the training thread no
system call and does not wake the agent.

A worker must not outlive its agent, so the process exits when the socket reaches end of file.
"""

from __future__ import annotations

import os
import threading
import traceback
from collections import deque
from collections.abc import Callable
from multiprocessing.connection import Connection

import msgspec

from everstep.elastic.linux.threads import start_thread
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentMessage,
    FaultFiredNotice,
    HealRequested,
    NewFault,
    PeakAhead,
    PeakSettled,
    Quiesce,
    RankMessage,
    SaveRequested,
    SnapshotRequested,
    Stop,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import PlanHistory
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.proofs import CheckLevelChanged
from everstep.elastic.protocol.updates import CheckUpdate, SettingsChanged
from everstep.elastic.run_files.redaction import with_redacted_errors

ANSWER_SECONDS = 10.0
"""How long training waits for a worker that something holds up."""
Received = (
    Quiesce
    | Adopt
    | SaveRequested
    | SnapshotRequested
    | Stop
    | FaultFiredNotice
    | NewFault
    | HealRequested
    | CheckLevelChanged
    | SettingsChanged
)
"""The messages from the agent, after incremental plan changes have been turned into complete plans.
"""


class Assigned(msgspec.Struct, frozen=True, tag="Assigned", array_like=True):
    """The next rank that a worker gives to a process that has left its last."""

    pickled: bytes | None
    """None means that the new plan has no rank for the process."""


class AgentLink:
    """A worker's connection to its agent. Any thread may call `send` and `send_later`.

    The reader thread passes a `CheckUpdate` only to `on_check`, a `ProfileRequested` only to
    `on_profile`, and an `Assigned` only to `on_assigned`. Later messages wait for these callbacks.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._sending = threading.Lock()
        self._kept: deque[RankMessage | PeakSettled | PeakAhead] = deque()
        self._decoder = msgspec.msgpack.Decoder(AgentMessage | Assigned | PeakAhead)
        self._answered = threading.Event()
        self._plans = PlanHistory()
        self.on_check: Callable[[CheckUpdate], None] = lambda _: None
        self.on_profile: Callable[[ProfileRequested], None] = lambda _: None
        self.on_assigned: Callable[[Assigned], None] = lambda _: None

    def start(self, on_message: Callable[[Received], None]) -> None:
        """Start the reader thread."""
        start_thread("agent-link", self._read, on_message)

    def send(self, message: RankMessage | PeakSettled | PeakAhead) -> None:
        """Send all buffered messages, followed by `message`.

        The call returns once the kernel has the bytes, so they arrive even if this process dies.
        """
        message = with_redacted_errors(message)
        with self._sending:
            kept = [self._kept.popleft() for _ in range(len(self._kept))]
            self._connection.send_bytes(msgspec.msgpack.encode([*kept, message]))

    def send_later(self, message: RankMessage) -> None:
        """Buffer a message for the next `send`. The message is lost if the process exits first."""
        self._kept.append(with_redacted_errors(message))

    def announce_peak(self) -> None:
        """Wait until no other process of the worker takes GPU memory."""
        self._answered.clear()
        self.send(PeakAhead())
        self._answered.wait(ANSWER_SECONDS)

    def _read(self, on_message: Callable[[Received], None]) -> None:
        while True:
            try:
                data = self._connection.recv_bytes()
            except (EOFError, OSError):
                os._exit(1)
            try:
                match message := self._decoder.decode(data):
                    case CheckUpdate():
                        self.on_check(message)
                    case ProfileRequested():
                        self.on_profile(message)
                    case Assigned():
                        self.on_assigned(message)
                    case PeakAhead():
                        self._answered.set()
                    case _:
                        on_message(self._whole(message))
            except BaseException:
                # A worker that cannot read from its agent must exit.
                traceback.print_exc()
                os._exit(1)

    def _whole(self, message: Received | PlanChange) -> Received:
        """Rebuild the complete plan from a message that has only its changes.

        Raises ValueError if the plan cannot be rebuilt.
        """
        if not isinstance(message, Adopt | PlanChange):
            return message
        self._plans.add(message)
        plan = self._plans.newest()
        assert plan is not None, "a plan was just taken"
        return Adopt(plan)
