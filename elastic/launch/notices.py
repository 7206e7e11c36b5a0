"""Notices of a leader to the launcher, through the store, for when files cannot be written.

The launcher shows what the files of the run record (`elastic.run_files.tail`). When these cannot be
written, a notice says so; what waits for them is shown later.
"""

from __future__ import annotations

import asyncio

import msgspec

from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.notices import FilesWaitNotice
from everstep.elastic.protocol.keys import notice_key
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.store.port import Store


class NoticeSender:
    """The listener of a leader that is a process of its own."""

    def __init__(self, store: Store, job: str) -> None:
        self._store = store
        self._key = notice_key(job)
        self._sending: set[asyncio.Task[int]] = set()

    def listen(self, entry: JournalEntry | StepLine) -> None:
        """Send what no file has."""
        if isinstance(entry, FilesWaitNotice):
            put = asyncio.create_task(self._store.put(self._key, encode_entry(entry)))
            self._sending.add(put)
            put.add_done_callback(self._sending.discard)


async def pass_notices(store: Store, job: str, listener: Listener) -> None:
    """Pass to `listener` what the leaders of `job` send from now on, until cancelled."""
    async for change in store.watch(notice_key(job)):
        if change.value is not None:
            listener(msgspec.json.decode(change.value, type=FilesWaitNotice))
