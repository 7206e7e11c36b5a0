"""Connections that reveal the death of an agent before its lease ends.

The leader keeps an idle connection to each agent's rendezvous address. If the agent's process ends,
the kernel closes the connection within milliseconds, while the lease ends seconds later. A closed
connection alone proves nothing, because a middlebox may drop idle connections. The proof is that
the host then refuses a new connection. An agent kills its workers before it stops listening, and
they die with it if it is killed.

A silent connection proves nothing either. If the host itself is gone or unreachable, the lease and
the peers' broken connections decide.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

FIRST_PAUSE_SECONDS = 0.01
"""The pause before the first attempt to reconnect to an agent. The kernel may close a dead agent's
connections before its listening socket."""
LONGEST_PAUSE_SECONDS = 5.0
"""The longest pause between attempts to reconnect to an agent. The pause doubles up to this limit,
because a proxy may accept and close connections to a dead agent. A connection that lasted longer
than this resets the pause."""


async def until_connection_refused(address: str) -> None:
    """Return when a host that was reached before refuses connections at `address` (host:port).

    Never returns if the host was never reached.
    """
    host, _, port = address.rpartition(":")
    reached = False
    pause = FIRST_PAUSE_SECONDS
    while True:
        began_at = time.monotonic()
        try:
            reader, writer = await asyncio.open_connection(host, int(port))
        except ConnectionRefusedError:
            if reached:
                return
        except OSError:
            # The host cannot be reached for now, which does not show that the agent is gone.
            pass
        else:
            reached = True
            try:
                with contextlib.suppress(OSError):
                    # The agent sends nothing: this returns when the connection ends.
                    await reader.read(1)
            finally:
                writer.close()
            if time.monotonic() - began_at > LONGEST_PAUSE_SECONDS:
                pause = FIRST_PAUSE_SECONDS
        await asyncio.sleep(pause)
        pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
