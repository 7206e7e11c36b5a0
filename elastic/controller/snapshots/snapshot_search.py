"""The search for a newer snapshot before a job falls back to an older state. This module is pure.

If the nodes that have reported hold no complete snapshot of the last committed step, it may still
exist. Agents that exited without a controller wrote their shards to disk, and a node that was only
slow or cut off brings its shards back when it rejoins. So the leader first looks at the disk, the
remaining nodes add the shards that are missing there, and the job waits a while for absent nodes.

Ranks train and save on while their agents cannot report. The disk may therefore have a checkpoint,
and absent nodes a committed step, that no controller has heard of.
"""

from __future__ import annotations

import math

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.controller.base.events import Effect, FindSnapshots, SnapshotsFound
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.restore_points import RestorePoint, newest_state, states_in_memory
from everstep.elastic.protocol.journal.job import SnapshotAwaitedEntry
from everstep.elastic.protocol.messages import Finalized
from everstep.elastic.protocol.snapshots import NO_NODE

LOOK_SECONDS = 5.0
"""The time between two looks at the disk while absent nodes may still be writing."""


class SnapshotSearch:
    """What `job` knows of the snapshots that are not complete in its agents' memory."""

    def __init__(self, job: Job, states: States) -> None:
        self._job = job
        self._states = states
        self.is_waiting = False
        """Whether the search has held up the latest attempt to plan."""
        self._rules = job.shape.megatron
        self._on_disk = SnapshotsFound()
        self._looked_for: object = None
        self._looked_at = -math.inf
        self._looked_after = 0.0
        self._is_looking = False
        self._noted_in = 0
        self._noted_after = 0.0
        self._accounted_for = 0
        """The latest plan for which a node of every shard has reported."""
        self._rolled_back = 0, 0
        """The generation that last rolled back, and the first step that it abandoned."""

    def record_found(self, found: SnapshotsFound) -> None:
        """Record what the leader has found on disk."""
        self._on_disk = found
        self._is_looking = False
        self._states.writes.forget_deleted(found)
        if self._states.rollback:
            self._job.saves.forget_deleted(found.checkpoints)

    def is_blind(self, now: float) -> bool:
        """Return whether the disk has been unreadable for checkpoint.timeout_seconds."""
        seconds = self._job.checkpoint_settings.timeout_seconds
        # This clock stops while the store or the leader holds up the look.
        return self._is_looking and self._job.quiescence.waited(now) >= self._looked_after + seconds

    def wait(self, now: float, *, has_failed_load: bool) -> list[Effect] | None:
        """Continue the search, or return None if no newer snapshot can be expected."""
        effects = self._search(now, has_failed_load)
        self.is_waiting = effects is not None
        return effects

    def _search(self, now: float, has_failed_load: bool) -> list[Effect] | None:
        job = self._job
        states = self._states
        best = newest_state(states.loadable())
        step = best.step if best else states.first_step - 1
        lost_steps = states.committed - step
        if best is None and (self._rules.saved or self._rules.snapshot_on_disk):
            # The state that the job started from is damaged, so any older one will do.
            step = -1
        if states.rollback:
            self._rolled_back = job.generation, states.rollback[0]
        goes_back = states.rollback is not None and states.rollback[0] <= states.committed
        may_lose = (self._may_have_trained_on(best) or lost_steps > 0) and not goes_back
        if best and best.holders and not may_lose:
            self._is_looking = False
            return None
        if self._is_looking:
            # A slightly older snapshot in memory is better than a halt without storage.
            return None if best and best.holders and self.is_blind(now) else []
        if job.saves.is_on and self._looked_for != self._circumstances():
            return self._look(now)
        # A snapshot that does not load needs a checkpoint before it, which torchrun may have saved.
        needs_any = has_failed_load and job.saves.newest is None
        if effects := self._record_checkpoint_after(-1 if needs_any else step):
            return effects
        if (scattered := self._with_disk()) and scattered.step > step:
            effects = states.writes.begin(scattered, now)
            if effects or states.writes.will_retry(scattered, now):
                return effects
        return self._await_nodes(lost_steps, now) if may_lose and states.takes_snapshots else None

    def _absent(self) -> set[int]:
        """Return the nodes of the latest plan that have not said which snapshots they hold."""
        job = self._job
        plan = self._job.plan
        reported = job.quiescence.snapshots.keys() & job.members.agents.keys()
        return plan.megatron.servers.keys() - reported if plan else set()

    def _may_have_trained_on(self, best: RestorePoint | None) -> bool:
        """Return whether absent nodes may have the only copy of a shard of an unreported step."""
        plan = self._job.plan
        absent = self._absent()
        if plan is None or plan.generation == self._accounted_for:
            return False
        is_of_plan = best and best.snapshot and best.snapshot.generation == plan.generation
        agents = self._job.members.agents
        servers = plan.megatron.servers
        # An agent that was restarted has lost its memory, so its empty report proves nothing.
        witnesses = {n for n in servers.keys() - absent if agents[n].snapshots == servers[n]}
        nodes = {member.device.node for _, member in plan.whole_placement}
        pairs = ({node, plan.megatron.buddies.get(node, node)} for node in nodes)
        if is_of_plan or not any(pair & absent and not pair & witnesses for pair in pairs):
            self._accounted_for = plan.generation
        return plan.generation != self._accounted_for

    def _record_checkpoint_after(self, newest: int) -> list[Effect]:
        """Record the latest checkpoint on disk beyond step `newest`, which nobody reported."""
        job = self._job
        plan = self._job.plan
        if plan is None or self._rules.shares_save:
            return []
        for step in sorted(self._on_disk.checkpoints, reverse=True):
            if step <= newest:
                break
            checkpoint = CheckpointId(step, plan.generation)
            first = plan.whole_placement[0].member
            if self._was_skipped(step):
                job.saves.record_saved(checkpoint)
            elif effects := job.saves.record_complete(Finalized(checkpoint, first, 0)):
                return effects
            elif self._states.rollback:
                # It is older than this run's own checkpoints, as one that torchrun has saved.
                job.saves.record_known(checkpoint)
        return []

    def _was_skipped(self, step: int) -> bool:
        """Return whether a checkpoint of `step` may be a damaged or abandoned one.

        Those stay in --save until the ranks have loaded another state.
        """
        job = self._job
        generation, corrupt_since = self._rolled_back
        plan = job.plan if not job.has_trained else None
        return (
            (job.ran < generation and step >= corrupt_since)
            or bool(plan and plan.resume_step <= step < plan.megatron.abandoned)
            or self._states.corrupt.include(0, step)
            or any(job.saves.is_excluded(CheckpointId(step, n)) for n in range(job.generation))
        )

    def _circumstances(self) -> object:
        """Return a value that changes when an agent may have exited, and so written to disk."""
        agents = self._job.members.agents
        return self._job.generation, [(node, agent.life) for node, agent in agents.items()]

    def _look(self, now: float) -> list[Effect]:
        self._looked_for = self._circumstances()
        self._looked_at = now
        self._is_looking = True
        self._looked_after = self._job.quiescence.waited(now)
        return [FindSnapshots()]

    def _with_disk(self) -> RestorePoint | None:
        """Return the newest snapshot that the disk and the agents' memory hold between them."""
        job = self._job
        held = {n: held for n, held in job.quiescence.snapshots.items() if n in job.members.agents}
        sizes = {each.snapshot: each.world_size for some in held.values() for each in some}
        held[NO_NODE] = tuple(
            each
            for each in self._on_disk.shards
            if sizes.get(each.snapshot, each.world_size) == each.world_size
        )
        sound_before = self._states.rollback[0] if self._states.rollback else math.inf
        valid = filter(self._states.is_valid, states_in_memory(held))
        return newest_state(state for state in valid if state.step < sound_before)

    def _await_nodes(self, lost_steps: int, now: float) -> list[Effect] | None:
        job = self._job
        limits = self._job.limits
        absent = self._absent()
        # A node whose lease ended may be dead, so it is only worth the time of the lost steps.
        lives = any(node in job.members.agents or node in job.members.silent for node in absent)
        worth = math.inf if lives else lost_steps * job.rates.step_seconds
        seconds = max(limits.quiesce_timeout_seconds, min(worth, limits.spawn_timeout_seconds))
        if not absent:
            return None
        if self._noted_in != job.generation:
            self._noted_in = job.generation
            step = self._states.committed
            # Storage that has held up the look may have held up the nodes too.
            self._noted_after = job.quiescence.waited(now)
            return [SnapshotAwaitedEntry(step=step, nodes=sorted(absent), seconds=seconds)]
        if job.quiescence.waited(now) >= self._noted_after + seconds:
            return None
        is_due = job.saves.is_on and now >= self._looked_at + LOOK_SECONDS
        return self._look(now) if is_due else []
