"""The search for a newer snapshot before a job falls back to an older state. This module is pure.

If the nodes that have reported hold no complete snapshot of the last committed step, it may still
exist. Agents that exited without a controller wrote their shards to disk, and a node that was only
slow or cut off brings its shards back when it rejoins. So the leader first looks at the disk, the
remaining nodes add the shards that are missing there, and the job waits a while for absent nodes.
"""

from __future__ import annotations

import math

from everstep.elastic.controller.events import Effect, FindSnapshots, SnapshotsFound
from everstep.elastic.controller.generations import Job
from everstep.elastic.controller.megatron_states import MegatronStates
from everstep.elastic.planning.megatron_planner import State, newest_state, states_in_memory
from everstep.elastic.protocol.journal.job import SnapshotAwaitedEntry
from everstep.elastic.protocol.snapshots import NO_NODE, HeldSnapshot

LOOK_SECONDS = 5.0
"""The time between two looks at the disk while absent nodes may still be writing."""


class SnapshotSearch:
    """What `job` knows of the snapshots that are not complete in its agents' memory."""

    def __init__(self, job: Job, states: MegatronStates) -> None:
        self._job, self._states = job, states
        self.is_waiting = False
        """Whether the search has held up the latest attempt to plan."""
        self._on_disk: tuple[HeldSnapshot, ...] = ()
        self._looked_for: object = None
        self._looked_at = -math.inf
        self._is_looking = False
        self._noted_in = 0

    def record_found(self, found: SnapshotsFound) -> None:
        """Record the shards that the leader has found on disk."""
        self._on_disk, self._is_looking = found.shards, False

    def is_blind(self, now: float) -> bool:
        """Return whether the disk has been unreadable for checkpoint.timeout_seconds."""
        seconds = self._job.checkpoint_settings.timeout_seconds
        return self._is_looking and now >= self._looked_at + seconds

    def wait(self, now: float) -> list[Effect] | None:
        """Continue the search, or return None if no newer snapshot can be expected."""
        effects = self._search(now)
        self.is_waiting = effects is not None
        return effects

    def _search(self, now: float) -> list[Effect] | None:
        job, states = self._job, self._states
        best = newest_state(states.loadable())
        step = best.step if best else states.first_step - 1
        lost_steps = states.committed - step
        if states.rollback or not states.takes_snapshots:
            return None
        if best and best.holders and lost_steps <= 0:
            self._is_looking = False
            return None
        if self._is_looking:
            return []
        if job.saves.is_on and self._looked_for != self._circumstances():
            return self._look(now)
        if (scattered := self._with_disk()) and scattered.step > step:
            effects = states.writes.begin(scattered, now)
            if effects or states.writes.will_retry(scattered, now):
                return effects
        return self._await_nodes(lost_steps, now) if lost_steps > 0 else None

    def _circumstances(self) -> object:
        """Return a value that changes when an agent may have exited, and so written to disk."""
        agents = self._job.members.agents
        return self._job.generation, [(node, agent.life) for node, agent in agents.items()]

    def _look(self, now: float) -> list[Effect]:
        self._looked_for, self._looked_at, self._is_looking = self._circumstances(), now, True
        return [FindSnapshots()]

    def _with_disk(self) -> State | None:
        """Return the newest snapshot that the disk and the agents' memory hold between them."""
        job = self._job
        held = {n: held for n, held in job.quiescence.snapshots.items() if n in job.members.agents}
        sizes = {each.snapshot: each.world_size for some in held.values() for each in some}
        held[NO_NODE] = tuple(
            each
            for each in self._on_disk
            if sizes.get(each.snapshot, each.world_size) == each.world_size
        )
        return newest_state(filter(self._states.is_valid, states_in_memory(held)))

    def _await_nodes(self, lost_steps: int, now: float) -> list[Effect] | None:
        job, plan, limits = self._job, self._job.plan, self._job.limits
        reported = job.quiescence.snapshots.keys() & job.members.agents.keys()
        absent = plan.snapshots.servers.keys() - reported if plan and plan.snapshots else set()
        # A node whose lease ended may be dead, so it is only worth the time of the lost steps.
        lives = any(node in job.members.agents or node in job.members.silent for node in absent)
        worth = math.inf if lives else lost_steps * job.saves.step_seconds
        seconds = max(limits.quiesce_timeout_seconds, min(worth, limits.spawn_timeout_seconds))
        if not absent or job.quiescence.waited(now) >= seconds:
            return None
        if self._noted_in != job.generation:
            self._noted_in, step = job.generation, self._states.committed
            return [SnapshotAwaitedEntry(step=step, nodes=sorted(absent), seconds=seconds)]
        is_due = job.saves.is_on and now >= self._looked_at + LOOK_SECONDS
        return self._look(now) if is_due else []
