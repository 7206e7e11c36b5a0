"""Reads a job's messages from the store, by their type."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TypeVar

from everstep.elastic.protocol.keys import PLANS, decode, job_prefix
from everstep.elastic.store.port import Store

Message = TypeVar("Message")


async def read_message(store: Store, job: str, key: str, kind: type[Message]) -> Message | None:
    """Return the message at `key`, or None unless it has one of this `kind`."""
    message = decode(job, key, value) if (value := await store.get(key)) else None
    return message if isinstance(message, kind) else None


async def read_messages(store: Store, job: str, prefix: str, kind: type[Message]) -> list[Message]:
    """Return the messages of one `kind` whose keys begin with `prefix`."""
    found = await store.get_prefix(prefix)
    messages = (decode(job, key, value) for key, value in found.values.items())
    return [message for message in messages if isinstance(message, kind)]


async def watch_messages(
    store: Store, job: str, prefix: str, kind: type[Message], after: int | None = None
) -> AsyncIterator[Message]:
    """Yield those that are written `after` a revision, or else from the first wait on."""
    async for change in store.watch(prefix, after):
        message = decode(job, change.key, change.value) if change.value else None
        if isinstance(message, kind):
            yield message


async def has_plan(store: Store, job: str) -> bool:
    """Return whether the job has a plan, so that ranks may be training."""
    return bool((await store.get_prefix(job_prefix(job) + PLANS)).values)
