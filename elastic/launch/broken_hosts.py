"""When an agent without usable GPUs gives up its host, so that Kubernetes replaces its pod.

Kubernetes leaves a running pod on failed GPUs. So the agent drains, and records the host in the
store. A Job replaces the pod once the agent has exited. A StatefulSet would restart the container
on the same GPUs, so the leader deletes the pod that the record names (`kube_pods`).

If a pod starts on a broken host, its workers fail before any probe knows their GPUs. That may be a
bug in the software, unless the host has a record or other nodes have workers. Each record doubles
the time for which the next pod waits there.

Only a hardware error that needs a reset or a reboot counts, or workers that cannot start. A
quarantine, a network port that is down, wrong results, an injected fault or a bug in the script
replaces no pod. The agent stays until other nodes have trained on from its snapshots, or these are
on disk. A job without --save gets health.drain_timeout_seconds for that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

import msgspec

from everstep.elastic.agent.devices import Outage
from everstep.elastic.launch.stored_job import read_agents
from everstep.elastic.protocol.keys import BROKEN_HOSTS, job_prefix
from everstep.elastic.store.port import Store

POD_UID = "EVERSTEP_KUBE_POD_UID"
"""The environment variable that names an agent's pod, if only a deletion replaces it."""
FIRST_WAIT_SECONDS = 30.0
MAX_WAIT_SECONDS = 1800.0
REMEMBERED_SECONDS = 4 * MAX_WAIT_SECONDS
LOOK_SECONDS = 1.0


class BrokenHost(msgspec.Struct, frozen=True):
    """The record of an agent that left its host `at` a time, after it had `waited` for its GPUs."""

    host: str
    pod_uid: str
    at: float
    waited: float


def last_wait(earlier: Iterable[BrokenHost], now: float) -> float:
    """Return how long the last agent waited on a host, or 0 if none has left it recently."""
    return max((it.waited for it in earlier if now - it.at < REMEMBERED_SECONDS), default=0.0)


class HostWatch:
    """Watches the GPUs of one agent on `host`. `now` is the job's clock."""

    def __init__(self, store: Store, job: str, host: str, now: Callable[[], float]) -> None:
        self._store = store
        self._job = job
        self._host = host
        self._now = now
        self._prefix = f"{job_prefix(job)}{BROKEN_HOSTS}{host}/"

    async def until_broken(self, outage: Callable[[], Outage | None]) -> float:
        """Wait until an outage has lasted too long, and return the time that it was given."""
        # Read once, because pods that share a host and fail together must not delay each other.
        found = await self._store.get_prefix(self._prefix)
        earlier = [msgspec.json.decode(value, type=BrokenHost) for value in found.values.values()]
        since = self._now()
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            before = last_wait(earlier, since)
            seconds = min(2 * before, MAX_WAIT_SECONDS) or FIRST_WAIT_SECONDS
            if outage() is not None:
                if self._now() < since + seconds:
                    continue
                if outage() is Outage.HARDWARE or before or await self._others_have_workers():
                    return seconds
            since = self._now()

    async def _others_have_workers(self) -> bool:
        return any(agent.ready for agent in await read_agents(self._store, self._job))

    async def record(self, node: int, pod_uid: str, waited: float) -> None:
        """Record that the agent has left. Call this only once its snapshots are safe."""
        record = BrokenHost(self._host, pod_uid, self._now(), waited)
        await self._store.put(f"{self._prefix}{node}", msgspec.json.encode(record))
