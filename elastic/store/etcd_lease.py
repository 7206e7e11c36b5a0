"""A lease in etcd that is kept alive from a thread of its own.

Theory of operation. The thread has its own connection and no event loop, so a busy event loop does
not delay a renewal.

A renewal is due every third of the time to live. Without an answer it is repeated every
RETRY_SECONDS: an etcd that restarts gives every lease its whole time to live again, so an outage
of etcd ends no lease. The lease is over when etcd answers with a time to live of zero.

From 3.5.28 and 3.6.9 on, etcd checks the user's token of a renewal. The thread begins with that of
its client, and gets a new one by itself.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress

import grpc

# The generated stubs are not public in etcd3aio, but its lease service works in an event loop only.
from etcd3aio._protobuf import AuthenticateRequest, AuthStub, LeaseKeepAliveRequest, LeaseStub

from everstep.elastic.store.etcd_access import EtcdAccess
from everstep.elastic.store.etcd_client import (
    ATTEMPT_SECONDS,
    EtcdCalls,
    Outage,
    call_metadata,
    needs_new_token,
)
from everstep.elastic.store.port import LeaseLost

SHORTEST_SECONDS = 2
"""etcd's own minimum with its default election timeout."""
RETRY_SECONDS = 0.2
"""Pause between two attempts to renew while etcd does not answer."""

logger = logging.getLogger(__name__)


class EtcdLease:
    """Lease number `id` for `seconds`, which was asked for at `asked_at`; renewed from now on."""

    def __init__(
        self, calls: EtcdCalls, access: EtcdAccess, id: int, seconds: float, asked_at: float
    ) -> None:
        self.id = id
        self._calls = calls
        self._seconds = seconds
        self._ended = asyncio.Event()
        loop = asyncio.get_running_loop()
        self._renewal = _Renewal(
            access,
            calls.token,
            id,
            seconds,
            asked_at,
            calls.outage,
            lambda: loop.call_soon_threadsafe(self._ended.set),
        )

    @property
    def lasts_until(self) -> float:
        """The time of the event loop until which it surely lasts."""
        return self._renewal.lasts_until

    async def wait_lost(self) -> None:
        """Return once the lease is known to have ended."""
        await self._ended.wait()

    async def revoke(self) -> None:
        """End it now; if etcd does not answer, it expires within its time to live."""
        await self.abandon()
        try:
            async with asyncio.timeout(self._seconds):
                await self._calls.ask(lambda: self._calls.leases.revoke(self.id))
        except LeaseLost:
            pass  # It had ended before.
        except TimeoutError:
            logger.warning("lease %x was not revoked in time, and expires by itself", self.id)
        self._ended.set()

    async def abandon(self) -> None:
        """Renew it no more. It expires after its time to live."""
        await asyncio.to_thread(self._renewal.stop)


async def grant_lease(
    calls: EtcdCalls, access: EtcdAccess, time_to_live_seconds: float
) -> EtcdLease:
    """A new lease; etcd counts in whole seconds, so the time to live is rounded up, to 2 at least.

    Raises ValueError for a time to live that is not positive.
    """
    if not time_to_live_seconds > 0:
        raise ValueError(f"a lease of {time_to_live_seconds} s: it must be above 0")
    seconds = max(math.ceil(time_to_live_seconds), SHORTEST_SECONDS)
    asked_at = time.monotonic()
    answer, _ = await calls.ask(lambda: calls.leases.grant(seconds))
    return EtcdLease(calls, access, answer.ID, answer.TTL, asked_at)


class _Renewal:
    """The thread that renews a lease until it is stopped or the lease is over.

    `lasts_until` is counted from before the newest request that was answered, by the monotonic
    clock, which is that of event loops.
    """

    def __init__(
        self,
        access: EtcdAccess,
        token: str | None,
        id: int,
        seconds: float,
        asked_at: float,
        outage: Outage,
        on_lost: Callable[[], object],
    ) -> None:
        self._request = LeaseKeepAliveRequest(ID=id)
        self._token = token
        self._every = seconds / 3
        self.lasts_until = asked_at + seconds
        self._outage = outage
        self._on_lost = on_lost
        self._connect(access)
        self._stopped = threading.Event()
        # A daemon: a lease that nobody revoked must not keep the process from ending.
        self._thread = threading.Thread(target=self._run, name=f"lease-{id:x}", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread and wait for it."""
        self._stopped.set()
        self._channel.close()  # ends a call that is under way
        self._thread.join()

    def _connect(self, access: EtcdAccess) -> None:
        self._access = access
        self._channel = access.blocking_channel()

    def _run(self) -> None:
        pause = self._every
        while not self._stopped.wait(pause):
            asked_at = time.monotonic()
            try:
                left = self._renew()
            except (grpc.RpcError, StopIteration) as error:
                if needs_new_token(error):
                    self._token = None
                elif not self._stopped.is_set():
                    self._outage.failed(f"no renewal of a lease: {_reason(error)}")
                    if (access := self._access.renewed()) is not None:
                        self._channel.close()
                        self._connect(access)
                pause = RETRY_SECONDS
                continue
            except ValueError:
                return  # The channel was closed between the wait and the call.
            self._outage.answered()
            if left <= 0:
                # The event loop may have ended.
                with suppress(RuntimeError):
                    self._on_lost()
                return
            self.lasts_until = asked_at + left
            pause = self._every

    def _renew(self) -> int:
        """Seconds that the lease has from now; 0 when it is over."""
        if self._access.user is not None and self._token is None:
            user = AuthenticateRequest(name=self._access.user, password=self._access.password)
            self._token = AuthStub(self._channel).Authenticate(user, timeout=ATTEMPT_SECONDS).token
        # Each renewal is a stream of one request: an old stream would hide a restart of etcd.
        stream = LeaseStub(self._channel).LeaseKeepAlive(
            iter([self._request]), timeout=self._every, metadata=call_metadata(self._token)
        )
        try:
            return int(next(stream).TTL)
        finally:
            stream.cancel()


def _reason(error: Exception) -> str:
    return str(error.code().name) if isinstance(error, grpc.Call) else type(error).__name__
