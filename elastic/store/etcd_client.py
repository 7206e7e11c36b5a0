"""Calls to etcd that are retried until etcd responds.

An etcd outage must not end a job, so a call without a response is retried indefinitely, with
exponential backoff of up to a second. Such a call may or may not have taken effect, so `ask`
reports whether it retried. One case is not handled: an abandoned attempt may still be in flight,
and would then be applied after its retry.

The client authenticates when it has no token, and again when etcd rejects the token. Tokens expire
over time, and when etcd restarts. Rejected calls raise the errors of `elastic.store.port`.

Calls and watches require an etcd member that has a leader. A partitioned member therefore rejects
them instead of keeping them waiting, and the next attempt goes to another member.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import threading
import time
from collections.abc import AsyncGenerator
from enum import Enum, auto
from typing import Any

import grpc
import grpc.aio

from everstep.elastic.config.manual import MANUAL
from everstep.elastic.store.etcd_access import EtcdAccess, Rereading
from everstep.elastic.store.etcd_api import AUTHENTICATE, WATCH, Fields, Method
from everstep.elastic.store.port import LeaseLost, StoreForbidden, StoreRefused

STARTING_SECONDS = 5.0
"""How long a new client waits for its first response without a warning. A job's own etcd starts at
the same time as its clients."""
ATTEMPT_SECONDS = 5.0
"""The timeout of one attempt to call etcd. The next attempt may reach another member."""
FIRST_PAUSE_SECONDS = 0.05
LONGEST_PAUSE_SECONDS = 1.0
STARTING_PAUSE_SECONDS = 0.15

WAIT_CODES = frozenset(
    {
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.INTERNAL,
        grpc.StatusCode.RESOURCE_EXHAUSTED,  # overloaded, or full until someone frees space
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.UNKNOWN,
    }
)

logger = logging.getLogger(__name__)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drop gRPC's traceback about the result of a cancelled call whose event loop has ended.

    Nothing can wait for that result, so the process's next loop may be the one to get it.
    """
    is_too_late = record.exc_info and str(record.exc_info[1]) == "Event loop is closed"
    return not (is_too_late and "PollerCompletionQueue" in record.getMessage())


logging.getLogger("asyncio").addFilter(_is_worth_logging)


class HistoryCompacted(StoreRefused):
    """The requested revision was removed by etcd's compaction."""


class Outage:
    """A thread-safe tracker that logs one line when etcd stops responding, and one when it is
    back."""

    def __init__(self, name: str, starting_seconds: float) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._since: float | None = None
        self._quiet_until = time.monotonic() + starting_seconds
        self.reason = "the first attempt is still pending"

    @property
    def longest_pause(self) -> float:
        """The most seconds between two attempts. A whole job waits for an etcd that is starting."""
        is_starting = time.monotonic() < self._quiet_until
        return STARTING_PAUSE_SECONDS if is_starting else LONGEST_PAUSE_SECONDS

    def failed(self, reason: str) -> None:
        """Record that a call to etcd got no response."""
        with self._lock:
            self.reason = reason
            if self._since is not None or time.monotonic() < self._quiet_until:
                return
            self._since = time.monotonic()
        logger.warning("%s is not responding (%s). Retrying until it does.", self._name, reason)

    def answered(self) -> None:
        """Record that a call to etcd got a response."""
        with self._lock:
            self._quiet_until = 0.0
            if self._since is None:
                return
            seconds = time.monotonic() - self._since
            self._since = None
        logger.warning("%s is responding again after %.1f s.", self._name, seconds)


def call_metadata(token: str | None) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that requires an etcd leader and has the user's token, if any."""
    leader = ("hasleader", "true")
    return (leader,) if token is None else (leader, ("token", token))


def needs_new_token(error: Exception) -> bool:
    """Return whether etcd rejected the token, because it expired or users or roles changed."""
    return any(words in str(error) for words in ("invalid auth token", "auth store is old"))


class EtcdCalls:
    """One client's connection to etcd. `revision` is the highest revision in any response."""

    def __init__(self, access: EtcdAccess) -> None:
        # The Helm chart's etcd may take minutes to get its volumes. Whoever connects says why.
        self.outage = Outage(str(access), math.inf if access.services else STARTING_SECONDS)
        self.revision = 0
        self.closed = False
        self._channels: list[grpc.aio.Channel] = []
        self._streams: set[grpc.aio.Call] = set()
        self._rereading = Rereading()
        self._connect(access)

    async def close(self) -> None:
        """Close the connection and all open streams."""
        self.closed = True
        # In older versions of gRPC, closing a channel leaves its streams waiting.
        for stream in self._streams:
            stream.cancel()
        for channel in self._channels:
            await channel.close()

    def _connect(self, access: EtcdAccess) -> None:
        self._channel = access.channel()
        # The previous channel stays open, because closing it would cancel calls that still use it.
        self._channels.append(self._channel)
        self._access = access
        self.token: str | None = None

    async def ask(self, method: Method, **request: Any) -> tuple[Any, bool]:
        """Call `method` with the fields `request`, and retry until etcd responds.

        Returns the response, and whether an earlier attempt may already have taken effect.
        Responses are protobuf messages, which have no static types.

        Raises:
            LeaseLost: The call names a lease that has ended.
            StoreForbidden: The user lacks permission for this call.
            StoreRefused: etcd rejects the call or this client.
        """
        pause = FIRST_PAUSE_SECONDS
        repeated = False
        renewed = False
        while True:
            token = self.token
            try:
                async with asyncio.timeout(ATTEMPT_SECONDS):
                    token = await self._valid_token()
                    answer = await method.on(self._channel)(request, metadata=call_metadata(token))
            except (grpc.aio.AioRpcError, TimeoutError) as error:
                match _verdict(error):
                    case _Verdict.AUTHENTICATE if token is not None and not renewed:
                        renewed = True
                        if self.token == token:
                            self.token = None
                    case _Verdict.WAIT:
                        self.outage.failed(_reason_to_wait(error))
                        if (access := self._rereading.renewed(self._access)) is not None:
                            is_moved = access.addresses != self._access.addresses
                            news = "addresses" if is_moved else "certificates"
                            logger.warning("Reconnecting to %s with new %s.", access, news)
                            self._connect(access)
                        await asyncio.sleep(pause * random.uniform(0.5, 1.0))
                        pause = min(2 * pause, self.outage.longest_pause)
                        repeated = True
                        renewed = False  # etcd may have restarted, and lost the new token too
                    case _:
                        self.outage.answered()
                        raise _refusal(error, self._access) from error
            else:
                self.outage.answered()
                self.revision = max(self.revision, answer.header.revision)
                return answer, repeated

    async def stream(self, keys: Fields, start_revision: int) -> AsyncGenerator[Any, None]:
        """Yield watch responses for a range of keys until the stream ends.

        Raises grpc.aio.AioRpcError if the stream breaks.
        """
        stream = WATCH.on(self._channel)(metadata=call_metadata(self.token))
        self._streams.add(stream)
        try:
            await stream.write({"create_request": {**keys, "start_revision": start_revision}})
            async for response in stream:
                yield response
        finally:
            self._streams.remove(stream)
            stream.cancel()

    async def _valid_token(self) -> str | None:
        if self._access.user is not None and self.token is None:
            user = {"name": self._access.user, "password": self._access.password}
            self.token = (await AUTHENTICATE.on(self._channel)(user)).token
        return self.token


class _Verdict(Enum):
    """The next action after a failed attempt to call etcd."""

    WAIT = auto()
    AUTHENTICATE = auto()
    REFUSED = auto()


def _verdict(error: Exception) -> _Verdict:
    match error:
        case TimeoutError():
            return _Verdict.WAIT
        case grpc.aio.AioRpcError() if error.code() is grpc.StatusCode.UNAUTHENTICATED:
            return _Verdict.AUTHENTICATE
        case _ if needs_new_token(error):
            return _Verdict.AUTHENTICATE
        case _ if "larger than max" in str(error):
            return _Verdict.REFUSED  # The status code means overload, but no retry can succeed.
        case _ if "not supported for learner" in str(error):
            return _Verdict.WAIT  # FAILED_PRECONDITION since etcd 3.6; another member answers.
        case grpc.aio.AioRpcError() if error.code() in WAIT_CODES:
            return _Verdict.WAIT
        case _:
            return _Verdict.REFUSED


def _reason_to_wait(error: Exception) -> str:
    if "database space exceeded" in str(error):
        return (
            "its database is full and accepts no writes until you run etcdctl compact, defrag and "
            f"alarm disarm; see {MANUAL}/runbook.md#everstepstoreslow"
        )
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name}: {error.details()}"
    return "the request timed out"


def _refusal(error: grpc.aio.AioRpcError, access: EtcdAccess) -> Exception:
    """Convert a rejection by etcd to an error of `elastic.store.port`."""
    if error.code() is grpc.StatusCode.PERMISSION_DENIED:
        return StoreForbidden(f"{access} rejected the request: permission denied.")
    details = error.details() or error.code().name
    rejected = f"{access} rejected the request: {details}."
    if "lease not found" in details:
        return LeaseLost(rejected)
    if "compacted" in details:
        return HistoryCompacted(rejected)
    if "user name is empty" in details:
        remedy = "This etcd requires a user, so set store.user and store.password_env."
    elif "invalid user ID or password" in details:
        remedy = "Check store.user and its password."
    elif error.code() is grpc.StatusCode.UNAUTHENTICATED:
        remedy = "Check store.user and its roles in etcd."
    elif "too large" in details or "larger than max" in details:
        remedy = "Start etcd with a larger --max-request-bytes, such as 67108864."
    else:
        remedy = "Retrying would not help."
    return StoreRefused(f"{rejected} {remedy}")
