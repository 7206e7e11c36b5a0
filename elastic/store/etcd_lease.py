"""An etcd lease that a dedicated thread keeps alive.

The thread has its own connection and no event loop, so a busy event loop cannot delay a renewal.

The thread renews the lease after each third of its time to live. If etcd does not respond, the
thread retries every RETRY_SECONDS. A restarted etcd resets every lease to its full time to live, so
an etcd outage does not end a lease. The lease has ended when etcd reports a time to live of zero.

Since 3.5.28 and 3.6.9, etcd checks the user's token on renewals. The thread starts with its
client's token, and authenticates again when needed.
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

from everstep.elastic.store.etcd_access import EtcdAccess, Rereading
from everstep.elastic.store.etcd_api import (
    AUTHENTICATE,
    LEASE_GRANT,
    LEASE_KEEP_ALIVE,
    LEASE_REVOKE,
)
from everstep.elastic.store.etcd_client import (
    ATTEMPT_SECONDS,
    EtcdCalls,
    Outage,
    call_metadata,
    needs_new_token,
)
from everstep.elastic.store.port import LeaseLost

SHORTEST_SECONDS = 2
"""The shortest lease that etcd grants with its default election timeout."""
RETRY_SECONDS = 0.2
"""The pause between attempts to renew a lease while etcd does not respond."""

logger = logging.getLogger(__name__)


class EtcdLease:
    """A lease that etcd granted for `seconds`, and that is renewed in the background.

    `asked_at` is the monotonic time at which the lease was requested.
    """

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
        """The event loop time until which the lease is guaranteed to last."""
        return self._renewal.lasts_until

    async def wait_lost(self) -> None:
        """Return once the lease is known to have ended."""
        await self._ended.wait()

    async def revoke(self) -> None:
        """Revoke the lease. If etcd does not respond, the lease expires within its time to live."""
        await self.abandon()
        try:
            async with asyncio.timeout(self._seconds):
                await self._calls.ask(LEASE_REVOKE, ID=self.id)
        except LeaseLost:
            pass  # The lease had already ended.
        except TimeoutError:
            logger.warning("Revoking the etcd lease %x timed out. The lease will expire.", self.id)
        self._ended.set()

    async def abandon(self) -> None:
        """Stop renewing the lease, so that it expires after its time to live."""
        try:
            await asyncio.to_thread(self._renewal.stop)
        except RuntimeError:
            # No thread can be started. A leader that has resigned must not keep its lease.
            self._renewal.stop()


async def grant_lease(
    calls: EtcdCalls, access: EtcdAccess, time_to_live_seconds: float
) -> EtcdLease:
    """Grant a lease, with the time to live rounded up to whole seconds and to at least 2.

    Raises ValueError if the time to live is not positive.
    """
    if not time_to_live_seconds > 0:
        raise ValueError(
            f"A lease's time to live must be above 0, but it is {time_to_live_seconds} s."
        )
    seconds = max(math.ceil(time_to_live_seconds), SHORTEST_SECONDS)
    asked_at = time.monotonic()
    answer, _ = await calls.ask(LEASE_GRANT, TTL=seconds)
    return EtcdLease(calls, access, answer.ID, answer.TTL, asked_at)


class _Renewal:
    """The thread that renews a lease until the thread is stopped or the lease ends.

    `lasts_until` counts from just before the latest successful renewal was sent. It uses the
    monotonic clock, as event loops do.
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
        self._request = {"ID": id}
        self._token = token
        self._every = seconds / 3
        self.lasts_until = asked_at + seconds
        self._outage = outage
        self._on_lost = on_lost
        self._rereading = Rereading()
        self._connect(access)
        self._stopped = threading.Event()
        # The thread is a daemon, so that an unrevoked lease does not keep the process alive.
        self._thread = threading.Thread(target=self._run, name=f"lease-{id:x}", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop the renewal thread and wait for it to exit."""
        self._stopped.set()
        self._channel.close()  # This also cancels a pending call.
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
            except (grpc.RpcError, EOFError) as error:
                if needs_new_token(error):
                    self._token = None
                elif not self._stopped.is_set():
                    self._outage.failed(f"a lease could not be renewed: {_reason(error)}")
                    if (access := self._rereading.renewed(self._access)) is not None:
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
        """Renew the lease, and return its remaining seconds, or 0 if it has ended."""
        if self._access.user is not None and self._token is None:
            user = {"name": self._access.user, "password": self._access.password}
            self._token = AUTHENTICATE.on(self._channel)(user, timeout=ATTEMPT_SECONDS).token
        # Each renewal opens a new stream, because an old stream would hide a restart of etcd.
        # A unary call sends the same bytes. For a stream gRPC would start threads, and its channel
        # hangs for good if that fails at a limit of processes.
        renew = LEASE_KEEP_ALIVE._replace(is_stream=False).on(self._channel)
        answer = renew(self._request, timeout=self._every, metadata=call_metadata(self._token))
        if answer is None:
            raise EOFError("etcd closed the stream without an answer.")
        return int(answer.TTL)


def _reason(error: Exception) -> str:
    return str(error.code().name) if isinstance(error, grpc.Call) else type(error).__name__
