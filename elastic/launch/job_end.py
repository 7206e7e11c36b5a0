"""How the launcher learns that a job is over, and how it ends one.

A job ends through the store: the launcher writes a request, the leader carries it out, and writes
how the job ended. Where the store does not answer any more, neither can happen. The launcher then
ends the run itself, and `JobEnd.cut_off` says why.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Any

from everstep.elastic.launch.local import RunResult
from everstep.elastic.launch.stored_job import request_stop
from everstep.elastic.protocol.keys import decode, key_of
from everstep.elastic.protocol.messages import Stop, StopRequested
from everstep.elastic.store.port import Store

END_SECONDS = 20.0
"""How long the store may take for a request, and processes to end once the job is over."""


class JobEnd:
    """The end of one job, for the event loop that this is made in.

    `over` has how the leader ended the job. `cut_off` has how the run ended without the store.
    """

    def __init__(self, store: Store, job: str, endpoints: tuple[str, ...]) -> None:
        self._store, self._job, self._endpoints = store, job, endpoints
        self.over = asyncio.create_task(wait_until_over(store, job))
        self.cut_off: asyncio.Future[RunResult] = asyncio.get_running_loop().create_future()
        self._requests: set[asyncio.Task[None]] = set()

    def request(self, stop: StopRequested) -> None:
        """Request the leader to end the job. Returns at once."""
        self._requests.add(asyncio.create_task(self._request(stop)))

    async def _request(self, stop: StopRequested) -> None:
        try:
            async with asyncio.timeout(END_SECONDS):
                await request_stop(self._store, self._job, stop)
        except TimeoutError:
            silence = f"etcd ({', '.join(self._endpoints)}) did not answer for {END_SECONDS:g} s"
            self.end_without_store(
                f"{stop.reason}; {silence}, so the job ends without its leader", stop.outcome
            )

    def end_without_store(self, reason: str, outcome: str) -> None:
        """End the run although no leader can end the job. The first reason counts."""
        if not self.cut_off.done():
            self.cut_off.set_result(RunResult(outcome, reason, {}))

    async def wait(self) -> None:
        """Return when the job is over or cut off, after END_SECONDS at the latest."""
        ends: list[asyncio.Future[Stop] | asyncio.Future[RunResult]] = [self.over, self.cut_off]
        await asyncio.wait(ends, timeout=END_SECONDS, return_when=asyncio.FIRST_COMPLETED)

    async def close(self) -> None:
        """Stop to watch, and drop the requests that were not sent."""
        await cancel(self.over, *self._requests)


async def cancel(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks and return when they have ended, whatever they raise."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def wait_until_over(store: Store, job: str) -> Stop:
    """Return how the leader ended the job."""
    key = key_of(job, Stop("", ""))
    found = await store.get_prefix(key)
    value = found.values.get(key)
    async with aclosing(store.watch(key, after=found.revision)) as changes:
        while value is None:
            value = (await anext(changes)).value
    stop = decode(job, key, value)
    assert isinstance(stop, Stop), stop
    return stop
