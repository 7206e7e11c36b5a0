"""Decides whether the job continues without an agent whose record has left the store.

A stalled leader of etcd before 3.5.13 revokes leases that were renewed at its successor. A live
agent then writes its record again (`elastic.agent.registration`), so the leader waits for an agent
that answers, for up to the length of a lease. It asks all agents all the time, so when the lease
of a lost node ends, its silence is already known, and the job waits for nothing.

An agent can return until its permit is deleted. So the controller hears of a loss only after that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from everstep.elastic.leader.agent_connections import AwaitRefusal, Contact
from everstep.elastic.linux.tasks import running
from everstep.elastic.protocol.keys import (
    AGENTS,
    agent_key,
    decode,
    job_prefix,
    permit_key,
    permits_in,
    stop_key,
)
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.store.messages import watch_messages
from everstep.elastic.store.port import Guard, Snapshot, Store

LOOK_SECONDS = 0.25
"""The time between two calls of `overdue`. They are counted, so an outage does not use up the wait
for an agent."""
STALE_SECONDS = 1.0
"""The age of an answer from the store at which it is no ground for a deletion."""


class Life(NamedTuple):
    """One registration of a node's agent."""

    node: int
    number: int


class RollCall:
    """A leader's connections to the agents, and its wait for those without a record.

    `lease_seconds` is the length of an agent's lease.
    """

    def __init__(
        self, store: Store, job: str, guard: Guard, lease_seconds: float, refuses: AwaitRefusal
    ) -> None:
        self._store = store
        self._job = job
        self._guard = guard
        self._lease_seconds = lease_seconds
        self._refuses = refuses
        self._connections: dict[Life, tuple[Contact, asyncio.Task[None]]] = {}
        self._absent: dict[Life, int] = {}
        """The revision by which each awaited agent's record was gone."""
        self._looks: dict[Life, int] = {}

    def connect(self, life: Life, address: str, on_exit: Callable[[], None]) -> None:
        """Keep asking an agent, and call `on_exit` if its process turns out to have ended."""

        async def ask() -> None:
            await self._refuses(address, contact)
            on_exit()

        if life not in self._connections:
            contact = Contact(self._lease_seconds)
            self._connections[life] = contact, asyncio.create_task(ask())

    def disconnect(self, life: Life) -> None:
        """Neither ask an agent nor wait for it any longer."""
        self.record_present(life)
        if connection := self._connections.pop(life, None):
            connection[1].cancel()

    async def aclose(self) -> None:
        """End all connections."""
        tasks = [task for _, task in self._connections.values()]
        for life in list(self._connections):
            self.disconnect(life)
        await asyncio.gather(*tasks, return_exceptions=True)

    def answers(self, life: Life) -> bool:
        """Return whether the agent is not known to be silent."""
        return life in self._connections and not self._connections[life][0].is_silent

    def record_absent(self, life: Life, revision: int) -> None:
        """Begin to wait for an agent whose record was gone at `revision`."""
        self._absent[life] = revision
        self._looks[life] = 0

    def record_present(self, life: Life) -> None:
        """End the wait for an agent, if there was one."""
        self._absent.pop(life, None)
        self._looks.pop(life, None)

    async def overdue(self) -> list[Life]:
        """Return the awaited agents that have fallen silent, or have had their time."""
        for life in self._looks:
            self._looks[life] += 1
        if not self._due():
            return []
        # The leader's watch may lag behind the agents' return. All records are megabytes in a large
        # job, so they are read only before an agent is given up.
        found = await self._store.get_prefix(job_prefix(self._job) + AGENTS)
        for life, revision in list(self._absent.items()):
            if found.revision >= revision and self._is_registered(life, found):
                self.record_present(life)
        return self._due()

    async def drop(self, life: Life) -> None:
        """Delete an agent's permit, and then its record, unless a later life has replaced that."""
        store = self._store
        self.disconnect(life)
        await store.delete(permit_key(self._job, *life), self._guard)
        key = agent_key(self._job, life.node)
        now = asyncio.get_running_loop().time
        asked_at = now()
        value = await store.get(key)
        if now() - asked_at > STALE_SECONDS:
            value = await store.get(key)
        if self._is_record_of(life, value):
            await store.delete(key, self._guard)

    async def read_job(self) -> Snapshot:
        """Return the job's keys for a new leader, once no agent that they lack can return."""
        while True:
            found = await self._store.get_prefix(job_prefix(self._job))
            if stop_key(self._job) in found.values:
                return found
            for node, number, address in permits_in(self._job, found.values):
                if not self._is_registered(life := Life(node, number), found):
                    self.connect(life, address, lambda: None)
                    self.record_absent(life, found.revision)
            if not self._absent:
                return found
            async with running(self._follow_returns(found.revision)):
                while self._absent:
                    await asyncio.sleep(LOOK_SECONDS)
                    for life in await self.overdue():
                        await self.drop(life)
            await self.aclose()

    async def _follow_returns(self, after: int) -> None:
        agents = job_prefix(self._job) + AGENTS
        async for record in watch_messages(self._store, self._job, agents, AgentRecord, after):
            self.record_present(Life(record.node, record.life))

    def _due(self) -> list[Life]:
        most = self._lease_seconds / LOOK_SECONDS
        return [it for it, looks in self._looks.items() if looks > most or not self.answers(it)]

    def _is_registered(self, life: Life, found: Snapshot) -> bool:
        return self._is_record_of(life, found.values.get(agent_key(self._job, life.node)))

    def _is_record_of(self, life: Life, value: bytes | None) -> bool:
        record = decode(self._job, agent_key(self._job, life.node), value) if value else None
        return isinstance(record, AgentRecord) and record.life == life.number
