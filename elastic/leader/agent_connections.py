"""The leader's connections to the agents, which show whether each answers, and when it exits.

The leader keeps a connection to each agent's rendezvous address. If the agent's process ends,
the kernel closes the connection within milliseconds, while the lease ends seconds later. A closed
connection alone proves nothing, because a middlebox may drop idle connections. The proof is that
the host then refuses a new connection. An agent kills its workers before it stops listening, and
they die with it if it is killed.

The leader also sends an empty message every few seconds, which the agent returns. Silence alone
proves nothing, and counts only once the agent's lease has ended too (`roll_call`).
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from typing import Any

from everstep.elastic.wire.frames import PING

FIRST_PAUSE_SECONDS = 0.01
"""The pause before the first attempt to reconnect to an agent. The kernel may close a dead agent's
connections before its listening socket."""
LONGEST_PAUSE_SECONDS = 5.0
"""The longest pause between attempts to reconnect to an agent. The pause doubles up to this limit,
because a proxy may accept and close connections to a dead agent. A connection that lasted longer
than this resets the pause."""
SILENT_CHECKS = 8
"""The number of checks after which an open question counts as silence. They are counted instead of
time, because a leader that is held up itself reads no answers."""


class Contact:
    """Whether an agent with a lease of `lease_seconds` answers the leader's questions.

    A lease outlasts its holder by two thirds of its length, and silence is known in half of that.
    """

    def __init__(self, lease_seconds: float) -> None:
        self.is_silent = False
        self.pause_seconds = lease_seconds / 5
        """The time between an answer and the next question."""
        self._check_seconds = lease_seconds / 8 / SILENT_CHECKS
        self._timer: asyncio.TimerHandle | None = None

    def record_question(self, checks: int = SILENT_CHECKS) -> None:
        """Begin to wait for an answer."""
        self._stop_waiting()
        if checks:
            later = asyncio.get_running_loop().call_later
            self._timer = later(self._check_seconds, self.record_question, checks - 1)
        else:
            self.is_silent = True

    def record_answer(self) -> None:
        """Record that the agent has answered."""
        self._stop_waiting()
        self.is_silent = False

    def record_failure(self) -> None:
        """Record that the connection has ended, or could not be made."""
        self.record_question(checks=0)

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


AwaitRefusal = Callable[[str, Contact], Coroutine[Any, Any, None]]
"""A function that asks the agent at host:port, and returns once it is gone."""


async def until_connection_refused(address: str, contact: Contact) -> None:
    """Return when a host that was reached before refuses connections at `address` (host:port).

    Never returns if the host was never reached.
    """
    host, _, port = address.rpartition(":")
    reached = False
    pause = FIRST_PAUSE_SECONDS
    while True:
        began_at = time.monotonic()
        contact.record_question()
        try:
            reader, writer = await asyncio.open_connection(host, int(port))
        except ConnectionRefusedError:
            if reached:
                contact.record_failure()
                return
        except OSError:
            # The host cannot be reached for now, which does not show that the agent is gone.
            pass
        else:
            reached = True
            try:
                with contextlib.suppress(OSError, EOFError):
                    await _keep_asking(reader, writer, contact)
            finally:
                writer.close()
            if time.monotonic() - began_at > LONGEST_PAUSE_SECONDS:
                pause = FIRST_PAUSE_SECONDS
        contact.record_failure()
        await asyncio.sleep(pause)
        pause = min(2 * pause, LONGEST_PAUSE_SECONDS)


async def _keep_asking(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, contact: Contact
) -> None:
    while True:
        writer.write(PING)
        await reader.readexactly(len(PING))
        contact.record_answer()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(contact.pause_seconds):
                # The agent sends nothing unasked: this returns when the connection ends.
                await reader.read(1)
                return
        contact.record_question()
