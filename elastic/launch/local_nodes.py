"""The simulated nodes of a single-machine run, which start and stop as the job is scaled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice

from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.events import Departure
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.protocol.keys import key_of
from everstep.elastic.protocol.messages import ScaleState
from everstep.elastic.store.messages import watch_messages
from everstep.elastic.store.port import Store


async def follow_size(run: RunSpec, store: Store, switch: Callable[[int, bool], None]) -> None:
    """Start simulated nodes when the job is scaled up, and stop those that scaling has freed.

    Runs until canceled.
    """
    running = set(range(run.cluster.nodes))
    async for state in watch_messages(store, run.job, key_of(run.job, ScaleState()), ScaleState):
        if state.refused:
            continue
        if state.generation:
            changed = running.intersection(state.free)
        else:
            lacking = run.nodes_for(state.wanted or run.shape.replicas) - len(running)
            stopped = (node for node in run.all_nodes if node not in running)
            changed = set(islice(stopped, max(0, lacking)))
        running ^= changed
        for node in sorted(changed):
            switch(node, node in running)


class LocalNode:
    """A simulated node whose agent runs in the launcher's process.

    `running` is the list of all nodes' current agents, which this node keeps up to date.
    """

    def __init__(self, make: Callable[[], Agent], running: list[Agent], is_on: bool) -> None:
        self._make = make
        self._running = running
        self._agent: Agent | None = None
        self._is_over = False
        self._is_on = asyncio.Event()
        self.switch(is_on)

    def switch(self, on: bool) -> None:
        """Turn this simulated node on or off.

        Turning it off drains its agent. Turning it on starts a new agent once the old one has
        exited.
        """
        self._is_on.set() if on else self._is_on.clear()
        if not on and self._agent is not None:
            self._agent.drain()

    def end(self) -> None:
        """Stop starting agents, because the job is over."""
        self._is_over = True
        self._is_on.set()

    async def run(self) -> None:
        """Run an agent whenever the node is switched on, until the job is over."""
        while await self._is_on.wait() and not self._is_over:
            self._agent = agent = self._make()
            self._running.append(agent)
            if await agent.run() in (Departure.JOB_OVER, Departure.SAVED):
                return
            self._running.remove(agent)
            self._agent = None
