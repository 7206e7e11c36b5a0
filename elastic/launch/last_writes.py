"""A launcher's wait for the last writes of a job that ends while its storage hangs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.linux.spool import are_logs_blocked
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.keys import leader_key
from everstep.elastic.store.port import Store
from everstep.health.formatting import duration

LOOK_SECONDS = 1.0
QUIET_SECONDS = 3.0
"""The longest wait that the user is not told about."""
ANSWER_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class LastWrites:
    """Waits that last up to `seconds` each, and end once the launcher `is_in_a_hurry`."""

    seconds: float
    is_in_a_hurry: Callable[[], bool]
    notify: Callable[[str], None]

    async def await_journal(self, store: Store, run: RunSpec) -> None:
        """Wait for the leader of a job that is over, which resigns once it has written all."""
        seconds = self.seconds
        what = "its storage to take the end of its journal"
        if run.notify is not None and run.notify.command:
            seconds = max(seconds, run.notify.timeout_seconds)
            what = f"notify.command, or for {what}"
        await self._wait_while(lambda: store.get(leader_key(run.job)), what, seconds)

    async def await_logs(self) -> None:
        """Wait while the storage blocks a write to one of this process's logs."""
        what = "its storage to take the end of its logs"
        await self._wait_while(lambda: in_thread(are_logs_blocked), what, self.seconds)

    async def _wait_while(
        self, is_blocked: Callable[[], Awaitable[object]], what: str, seconds: float
    ) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        says = (
            f"The job is over, and waits up to {duration(seconds)} for {what}. "
            "A signal ends this wait."
        )
        saying = loop.call_later(QUIET_SECONDS, self.notify, says)
        try:
            with suppress(TimeoutError):
                while loop.time() < deadline and not self.is_in_a_hurry():
                    if not await asyncio.wait_for(is_blocked(), ANSWER_SECONDS):
                        return
                    await asyncio.sleep(LOOK_SECONDS)
        finally:
            saying.cancel()
