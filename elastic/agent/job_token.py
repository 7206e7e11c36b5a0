"""The token with which a job's processes authenticate at the ports of its agents.

The token is stored outside the job's key prefix, so store users who may watch the job cannot read
it.
"""

from __future__ import annotations

import secrets
from contextlib import suppress

from everstep.elastic.protocol.keys import token_key
from everstep.elastic.store.port import AlreadyExists, Store

RANDOM_BYTES = 16


async def join_token(store: Store, job: str) -> str:
    """Return the job's token, and create it if this agent is the first."""
    while (chosen := await store.get(token_key(job))) is None:
        with suppress(AlreadyExists):
            await store.create(token_key(job), secrets.token_hex(RANDOM_BYTES).encode())
    return chosen.decode()
