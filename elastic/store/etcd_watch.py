"""An etcd watch that yields every change exactly once, even across broken connections.

The watch tracks its position, which is the revision of the last change that it yielded. When a
stream ends or breaks, a new stream starts from that position. The revision of the latest response
would not do, because it skips changes if the stream was lagging.

etcd's compaction discards old revisions. If the watch's position was discarded, the watch reads the
current keys and yields the difference: the keys written since, and the known keys that were
deleted. Intermediate values are then lost, which callers must tolerate after any disconnection. To
detect deletions, the watch first reads the names of the keys at its starting position.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any

import grpc.aio

from everstep.elastic.store.etcd_api import EVENT_DELETE, RANGE, under
from everstep.elastic.store.etcd_client import EtcdCalls, HistoryCompacted
from everstep.elastic.store.port import Change

RESTART_SECONDS = 0.1
"""The pause before a new stream, which avoids a busy loop if etcd closes every stream at once."""


class EtcdWatch:
    """A watch on the keys under `prefix` that starts after revision `after`.

    `base` is prepended to every key in etcd, and removed from the keys that the watch yields.
    """

    def __init__(self, calls: EtcdCalls, base: str, prefix: str, after: int) -> None:
        self._calls = calls
        self._base = base
        self._range = under(base + prefix)
        self._position = after
        self._keys: set[str] = set()

    async def changes(self) -> AsyncGenerator[Change, None]:
        """Yield the changes in revision order until the client is closed."""
        try:
            self._keys = await self._keys_at_start()
            while True:
                # Try twice, because calls go to the members round-robin. With two members, the
                # call below could always reach the healthy one, and the stream the partitioned one.
                for _ in range(2):
                    async with aclosing(self._stream()) as changes:
                        async for change in changes:
                            self._position = change.revision
                            yield change
                await asyncio.sleep(RESTART_SECONDS)
                # This call waits out an outage, renews the token, and raises if it is rejected.
                await self._calls.ask(RANGE, **self._range, count_only=True)
        except (asyncio.CancelledError, grpc.aio.UsageError):
            # gRPC ends calls on a closed connection as if their task had been cancelled.
            task = asyncio.current_task()
            if not self._calls.closed or (task is not None and task.cancelling()):
                raise

    async def _stream(self) -> AsyncGenerator[Change, None]:
        """Yield key changes from one etcd watch stream, until it ends, breaks or is compacted.

        The stream starts after the last revision that the watch has yielded.
        """
        stream = self._calls.stream(self._range, self._position + 1)
        async with aclosing(stream) as responses:
            try:
                async for response in responses:
                    if response.compact_revision > 0:
                        async for change in self._difference():
                            yield change
                        return
                    if response.canceled:
                        return
                    for event in response.events:
                        yield self._change(event)
            except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
                # InvalidStateError means that the stream ended before the request was written.
                return

    def _change(self, event: Any) -> Change:
        key = self._key(event.kv)
        if event.type == EVENT_DELETE:
            self._keys.discard(key)
            return Change(key, None, event.kv.mod_revision)
        self._keys.add(key)
        return Change(key, event.kv.value, event.kv.mod_revision)

    async def _difference(self) -> AsyncIterator[Change]:
        """Catch up after etcd discarded history, by reading the current values of all keys.

        Yields a change for each key that was written or deleted since the last revision that the
        watch had yielded.
        """
        before = self._position
        answer, _ = await self._calls.ask(RANGE, **self._range)
        for pair in sorted(answer.kvs, key=lambda pair: pair.mod_revision):
            if pair.mod_revision > before:
                yield Change(self._key(pair), pair.value, pair.mod_revision)
        present = {self._key(pair) for pair in answer.kvs}
        gone = sorted(self._keys - present)
        self._keys = present
        for key in gone:
            yield Change(key, None, answer.header.revision)
        self._position = answer.header.revision

    async def _keys_at_start(self) -> set[str]:
        if self._position == 0:
            return set()  # etcd would read revision 0 as the current revision.
        try:
            answer, _ = await self._calls.ask(
                RANGE, **self._range, revision=self._position, keys_only=True
            )
        except HistoryCompacted:
            # The keys at that revision are unknown. etcd will reject the stream for the same
            # reason.
            return set()
        return {self._key(pair) for pair in answer.kvs}

    def _key(self, pair: Any) -> str:
        return str(pair.key.decode()).removeprefix(self._base)
