"""Calls to etcd that are repeated until it answers.

Theory of operation. An outage of etcd must not end a job, so a call without an answer is made
again, with a pause that doubles up to a second, without limit. Without an answer the call's effect
is unknown, so `ask` returns whether there was a repetition. One case is left open: an attempt that
was given up may still be on its way, and would then be applied after its repetition.

The client authenticates when it has no token, and again when etcd does not accept the token any
more: tokens end with time and with etcd's process. Refusals are raised as the port's errors.

Calls and watches ask for a member that has a leader. One that is cut off from the others would
keep them waiting; so it refuses them, and the next attempt goes to another member.
"""

from __future__ import annotations

import asyncio
import logging
import random
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from enum import Enum, auto
from typing import Any

import grpc
import grpc.aio
from etcd3aio import (
    EtcdConnectionError,
    EtcdError,
    EtcdPermissionDeniedError,
    EtcdTransientError,
    EtcdUnauthenticatedError,
)
from etcd3aio._protobuf import WatchCreateRequest, WatchRequest, WatchStub
from etcd3aio.auth import AuthService
from etcd3aio.kv import KVService
from etcd3aio.lease import LeaseService

from everstep.elastic.store.etcd_access import EtcdAccess
from everstep.elastic.store.port import LeaseLost, StoreForbidden, StoreRefused

ATTEMPT_SECONDS = 5.0
"""Longest duration of one attempt; the next one may reach another member of the cluster."""
FIRST_PAUSE_SECONDS = 0.05
LONGEST_PAUSE_SECONDS = 1.0

WAIT_CODES = frozenset(
    {
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.INTERNAL,
        grpc.StatusCode.RESOURCE_EXHAUSTED,  # overloaded, or full until somebody makes room
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.UNKNOWN,
    }
)

logger = logging.getLogger(__name__)


class HistoryCompacted(StoreRefused):
    """The revision asked for was compacted away."""


class Outage:
    """Logs once when etcd stops answering, and once when it is back. Any thread may call it."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._since: float | None = None
        self.reason = "no attempt has ended yet"

    def failed(self, reason: str) -> None:
        """An attempt got no answer."""
        with self._lock:
            self.reason = reason
            if self._since is not None:
                return
            self._since = time.monotonic()
        logger.warning("%s does not answer (%s); waiting for it", self._name, reason)

    def answered(self) -> None:
        """An attempt got an answer."""
        with self._lock:
            if self._since is None:
                return
            seconds = time.monotonic() - self._since
            self._since = None
        logger.warning("%s answers again, after %.1f s", self._name, seconds)


def call_metadata(token: str | None) -> tuple[tuple[str, str], ...]:
    """What goes with each call: the demand for a leader, and the user's token if there is one."""
    leader = ("hasleader", "true")
    return (leader,) if token is None else (leader, ("token", token))


def needs_new_token(error: Exception) -> bool:
    """Whether the token has ended, or users or roles were changed after it was issued."""
    return any(words in str(error) for words in ("invalid auth token", "auth store is old"))


class EtcdCalls:
    """One client's connection to etcd. `revision` is the newest one in any answer."""

    def __init__(self, access: EtcdAccess) -> None:
        self.outage = Outage(str(access))
        self.revision = 0
        self.closed = False
        self._channels: list[grpc.aio.Channel] = []
        self._connect(access)

    async def close(self) -> None:
        """Close the connection; streams that are open end."""
        self.closed = True
        for channel in self._channels:
            await channel.close()

    def _connect(self, access: EtcdAccess) -> None:
        channel = access.channel()
        # Calls of others may still wait on the one before, and would be cancelled with it.
        self._channels.append(channel)
        self._access = access
        self._auth = AuthService(channel, max_attempts=1)
        self.token: str | None = None
        self.kv = KVService(channel, max_attempts=1)
        self.leases = LeaseService(channel, max_attempts=1)
        self._watches = WatchStub(channel)

    async def ask(self, call: Callable[[], Awaitable[Any]]) -> tuple[Any, bool]:
        """The answer to `call`, and whether an earlier attempt may have had its effect already.

        Answers are protobuf messages, which have no static types.

        Raises:
            LeaseLost: the call names a lease that has ended.
            StoreForbidden: the user lacks the right to this call.
            StoreRefused: etcd refuses the call, or this client.
        """
        pause, repeated, renewed = FIRST_PAUSE_SECONDS, False, False
        while True:
            token = self.token
            try:
                async with asyncio.timeout(ATTEMPT_SECONDS):
                    token = await self._valid_token()
                    answer = await call()
            except (EtcdError, grpc.aio.AioRpcError, TimeoutError) as error:
                match _verdict(error):
                    case _Verdict.AUTHENTICATE if token is not None and not renewed:
                        renewed = True
                        if self.token == token:
                            self.token = None
                    case _Verdict.WAIT:
                        self.outage.failed(_reason_to_wait(error))
                        if (access := self._access.renewed()) is not None:
                            logger.warning("connecting to %s with other certificates", access)
                            self._connect(access)
                        await asyncio.sleep(pause * random.uniform(0.5, 1.0))
                        pause, repeated = min(2 * pause, LONGEST_PAUSE_SECONDS), True
                        renewed = False  # etcd may have restarted, and lost the new token too
                    case _:
                        self.outage.answered()
                        raise _refusal(error, self._access) from error
            else:
                self.outage.answered()
                self.revision = max(self.revision, answer.header.revision)
                return answer, repeated

    async def stream(
        self, start: bytes, end: bytes, start_revision: int
    ) -> AsyncGenerator[Any, None]:
        """Watch responses for the keys from `start` to before `end`, until the stream ends.

        Raises grpc.aio.AioRpcError if it breaks.
        """
        stream = self._watches.Watch(metadata=call_metadata(self.token))
        try:
            request = WatchCreateRequest(key=start, range_end=end, start_revision=start_revision)
            await stream.write(WatchRequest(create_request=request))
            async for response in stream:
                yield response
        finally:
            stream.cancel()

    async def _valid_token(self) -> str | None:
        if self._access.user is not None and self.token is None:
            answer = await self._auth.authenticate(self._access.user, self._access.password)
            self.token = answer.token
        for service in (self.kv, self.leases):
            service._metadata = call_metadata(self.token)  # set_token takes only a token
        return self.token


class _Verdict(Enum):
    """How the call goes on after an error."""

    WAIT = auto()
    AUTHENTICATE = auto()
    REFUSED = auto()


def _verdict(error: Exception) -> _Verdict:
    match error:
        case EtcdConnectionError() | EtcdTransientError() | TimeoutError():
            return _Verdict.WAIT
        case _ if isinstance(error, EtcdUnauthenticatedError) or needs_new_token(error):
            return _Verdict.AUTHENTICATE
        case _ if "larger than max" in str(error):
            return _Verdict.REFUSED  # It has the code of an overload, but never passes.
        case _ if "not supported for learner" in str(error):
            return _Verdict.WAIT  # FAILED_PRECONDITION since etcd 3.6; another member answers.
        case grpc.aio.AioRpcError() if error.code() in WAIT_CODES:
            return _Verdict.WAIT
        case _:
            return _Verdict.REFUSED


def _reason_to_wait(error: Exception) -> str:
    if "database space exceeded" in str(error):
        return (
            "it is full, and takes no writes until you run etcdctl compact, defrag and "
            "alarm disarm: see docs/runbook.md"
        )
    return str(error) or "no answer in time"


def _refusal(error: Exception, access: EtcdAccess) -> Exception:
    """The port's error for a refusal of etcd."""
    if isinstance(error, EtcdPermissionDeniedError):
        return StoreForbidden(f"{access}: permission denied")
    if not isinstance(error, grpc.aio.AioRpcError):
        return StoreRefused(f"{access} refuses: {error}; check store.user and its roles in etcd")
    details = error.details() or error.code().name
    if "lease not found" in details:
        return LeaseLost(f"{access}: {details}")
    if "compacted" in details:
        return HistoryCompacted(f"{access}: {details}")
    if "user name is empty" in details:
        remedy = "it requires a user; set store.user and store.password_env"
    elif "invalid user ID or password" in details:
        remedy = "check store.user and its password"
    elif "too large" in details or "larger than max" in details:
        remedy = "start etcd with a larger --max-request-bytes"
    else:
        remedy = "a repetition would not help"
    return StoreRefused(f"{access} refuses: {details}; {remedy}")
