"""The launcher's side of ending a job, and of detecting that the job is over.

A job ends through the store. The launcher writes a stop request, and the leader carries it out and
writes the outcome. If the store stops responding, neither can happen. The launcher then ends the
run itself, and `JobEnd.cut_off` gives the reason.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from everstep.elastic.launch.local import RunResult
from everstep.elastic.launch.stored_job import request_stop
from everstep.elastic.linux.tasks import cancel
from everstep.elastic.protocol.keys import decode, stop_key
from everstep.elastic.protocol.messages import Stop, StopRequested
from everstep.elastic.store.port import Store

END_SECONDS = 20.0
"""The timeout for writing a stop request, and for processes to exit once the job is over."""


class JobEnd:
    """The launcher's means of stopping a job and of waiting for it to end.

    The future `over` resolves when the leader ends the job. The future `cut_off` resolves if the
    launcher has to end the run itself, as when the store is unreachable. Use this object only in
    the event loop that created it.
    """

    def __init__(self, store: Store, job: str, endpoints: tuple[str, ...]) -> None:
        self._store = store
        self._job = job
        self._endpoints = endpoints
        self.over = asyncio.create_task(wait_until_over(store, job))
        self.cut_off: asyncio.Future[RunResult] = asyncio.get_running_loop().create_future()
        self._requests: set[asyncio.Task[None]] = set()

    def request(self, stop: StopRequested) -> None:
        """Ask the leader to end the job, without waiting."""
        self._requests.add(asyncio.create_task(self._request(stop)))

    async def _request(self, stop: StopRequested) -> None:
        try:
            async with asyncio.timeout(END_SECONDS):
                await request_stop(self._store, self._job, stop)
        except TimeoutError:
            silence = f"etcd ({', '.join(self._endpoints)}) did not respond for {END_SECONDS:g} s"
            self.end_without_store(
                f"{stop.reason}, and {silence}, so the job ended without its leader", stop.outcome
            )

    def end_without_store(self, reason: str, outcome: str) -> None:
        """End the run when no leader can end the job. Only the first call has an effect."""
        if not self.cut_off.done():
            self.cut_off.set_result(RunResult(outcome, reason, {}))

    async def wait(self) -> None:
        """Wait at most END_SECONDS for the job to end, with or without the store."""
        ends: list[asyncio.Future[Stop] | asyncio.Future[RunResult]] = [self.over, self.cut_off]
        await asyncio.wait(ends, timeout=END_SECONDS, return_when=asyncio.FIRST_COMPLETED)

    async def close(self) -> None:
        """Stop watching for the job's end, and drop any unsent stop requests."""
        await cancel(self.over, *self._requests)


async def wait_until_over(store: Store, job: str) -> Stop:
    """Wait until the job is over, and return the leader's Stop message."""
    key = stop_key(job)
    found = await store.get_prefix(key)
    value = found.values.get(key)
    async with aclosing(store.watch(key, after=found.revision)) as changes:
        while value is None:
            value = (await anext(changes)).value
    stop = decode(job, key, value)
    assert isinstance(stop, Stop), stop
    return stop
