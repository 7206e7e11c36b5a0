"""Notices that the leader sends to the launcher through the store when it cannot write files.

The launcher normally displays what the run's files record (`elastic.run_files.tail`). If the files
cannot be written, a notice says so, and the buffered journal entries are displayed later.
"""

from __future__ import annotations

import asyncio

import msgspec

from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import StorageAnswersEntry, StorageHangsEntry
from everstep.elastic.protocol.journal.notices import FilesWaitNotice
from everstep.elastic.protocol.keys import notice_key
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.store.port import Store

_Notice = FilesWaitNotice | StorageHangsEntry | StorageAnswersEntry


class NoticeSender:
    """Tells the launcher, through the store, when the leader cannot write the run's files.

    This class is used when the leading controller runs in a separate process.
    """

    def __init__(self, store: Store, job: str) -> None:
        self._store = store
        self._key = notice_key(job)
        self._sending: set[asyncio.Task[int]] = set()

    def listen(self, entry: JournalEntry | StepLine) -> None:
        """Send a journal entry through the store if it is about storage that fails."""
        if isinstance(entry, _Notice):
            put = asyncio.create_task(self._store.put(self._key, encode_entry(entry)))
            self._sending.add(put)
            put.add_done_callback(self._sending.discard)


async def pass_notices(store: Store, job: str, listener: Listener) -> None:
    """Call `listener` with each notice that a leader of `job` sends from now on, until canceled."""
    async for change in store.watch(notice_key(job)):
        if change.value is not None:
            listener(msgspec.json.decode(change.value, type=_Notice))
