"""Saves a job when its nodes are told to stop. This module is pure.

A node drains when its agent gets SIGTERM, and nobody says how much time is left: a spot instance
may have 30 seconds. If the job needs the GPUs of the draining nodes, or they hold every copy of
some shard, the agents write the snapshot to disk while the ranks finish their step
(`snapshot_requests`). A job that has to end then has these ranks save, as after the launcher's
SIGTERM. One that continues elsewhere, or waits for new nodes, stops them.

An agent that is about to exit relies on the leader only while `LeaderAlive` keeps arriving, and
otherwise saves on its own (`elastic.agent.snapshot_keeper`).
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection

from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.base.phases import OVER
from everstep.elastic.controller.snapshots.snapshot_requests import SnapshotRequests
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.planner import Restart, plan_restart
from everstep.elastic.planning.restore_points import RestorePoint, newest_state
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.messages import LeaderAlive, Quiesce
from everstep.elastic.protocol.plan import NoPlan, Plan

ALIVE_SECONDS = 1.0
"""The time between two `LeaderAlive` messages."""
USABLE_FRACTION = 0.9
"""The part of health.drain_timeout_seconds within which a job must have ended."""
HURRY = "the snapshot may have to be written at once"


def without_nodes(situation: PlannerInput, nodes: Collection[int]) -> PlannerInput:
    """Return the planner's input without the workers of `nodes`."""
    if not nodes:
        return situation
    workers = {gpu: m for gpu, m in situation.workers.items() if gpu.node not in nodes}
    return dataclasses.replace(situation, workers=workers)


class Terminations:
    """The draining nodes of `job`, and what their exit would cost."""

    def __init__(self, job: Job, states: States, requests: SnapshotRequests) -> None:
        self._job = job
        self._states = states
        self._requests = requests
        self._judged: object = None
        self._is_critical = False
        self._why_end = ""
        """Why the job needs these nodes to continue, unless it waits for other nodes."""
        self._stopped_plan = 0
        self._alive_at = -math.inf
        self._announced: int | None = None
        """The generation of the latest order that stopped the ranks because of these nodes."""

    @property
    def nodes(self) -> frozenset[int]:
        """The draining nodes. A job without --save has none, as it trains on them while it can."""
        job = self._job
        return frozenset(agent.node for agent in job.members.draining if job.saves.is_on)

    @property
    def reason(self) -> str:
        """A phrase that says which needed nodes are leaving."""
        names = ", ".join(few(f"node{node}" for node in sorted(self.nodes)))
        are = "is" if len(self.nodes) == 1 else "are"
        return f"the job cannot continue without {names}, which {are} leaving"

    def deadline(self, now: float) -> float:
        """Return the time by which a job that ends because of these nodes must have ended."""
        job = self._job
        since = min(agent.drains_since or now for agent in job.members.draining)
        leaves_at = since + USABLE_FRACTION * job.limits.drain_timeout_seconds
        return min(leaves_at, now + job.checkpoint_settings.grace_seconds)

    def hold_all_copies(self, holders: Collection[Collection[int]]) -> bool:
        """Return whether some shard, given by its `holders`, is only on draining nodes."""
        return any(map(self.nodes.issuperset, holders))

    def without_them(self, situation: PlannerInput) -> PlannerInput:
        """Return the planner's input without the workers of the draining nodes."""
        return without_nodes(situation, self.nodes)

    def add_to_order(self, quiesce: Quiesce) -> Quiesce:
        """Say in an order to stop at once whether it follows from SIGTERM."""
        ending = self._job.ending
        is_terminated = ending is not None and ending.is_urgent
        if quiesce.urgent and (is_terminated or quiesce.generation == self._announced):
            return replace(quiesce, after_sigterm=True)
        return quiesce

    def kill_leaving_ranks(self, now: float) -> list[Effect]:
        """Stop waiting for aborts that may be stuck, if the snapshot must be written soon."""
        job = self._job
        order = job.announced
        is_late = job.ending or self.nodes
        if is_late and order and order.urgent and order.in_place and job.quiescence.awaited:
            return job.stop_ranks(HURRY, now, urgent=True)
        return []

    def check(self, now: float) -> list[Effect]:
        """Save the state if it is in danger now, and show the agents that a leader acts."""
        job = self._job
        plan = self._job.plan
        states = self._states
        if plan is None or not job.saves.is_on or not (job.members.draining or job.ending):
            return []
        if self._judged != (known := (plan.generation, job.members.changes)):
            self._is_critical = self._needs_them(plan)
            self._why_end = self._reason_to_end() if self._is_critical else ""
            self._judged = known
        is_training = job.ran == plan.generation and not job.stops_at_once
        is_ending = job.ending is not None or self._why_end
        if self._is_critical and is_ending and is_training and not plan.megatron.saves_first:
            return self._have_ranks_save(plan, now)
        if self._is_critical and self._stopped_plan != plan.generation and not self._is_ending():
            if request := self._requests.hurry(self.reason, now):
                return request + self.check(now)
            if states.takes_snapshots and self._requests.awaits_step(now):
                return self._reassure_agents(plan, now)
            self._stopped_plan = plan.generation
            # Ranks without snapshots save a checkpoint when they pause.
            if not (job.stops_at_once if states.takes_snapshots else job.is_announced):
                self._announced = job.generation + 1
                return job.stop_ranks(self.reason, now, urgent=states.takes_snapshots)
        return self._reassure_agents(plan, now)

    def _have_ranks_save(self, plan: Plan, now: float) -> list[Effect]:
        job = self._job
        deadline = self.deadline(now)
        result = job.stop_saved("interrupted", self._why_end, now, is_urgent=True, by=deadline)
        return result if job.phases.current in OVER else result + self._reassure_agents(plan, now)

    def _reassure_agents(self, plan: Plan, now: float) -> list[Effect]:
        job = self._job
        if now < self._alive_at + ALIVE_SECONDS:
            return []
        self._alive_at = now
        if self._loads_only_copy(plan):
            # The agents save on their own, while the new ranks try to load it in time.
            return []
        is_urgent = self._is_critical or (job.ending is not None and job.ending.is_urgent)
        # Agents must not lose their notice period waiting for one that is slow to report.
        is_stuck = is_urgent and not self._requests.awaits_step(now) and self._awaits_reports()
        return [] if is_stuck else [Send(LeaderAlive())]

    def _loads_only_copy(self, plan: Plan) -> bool:
        """Return whether the ranks need an unsaved snapshot that leaves with the draining nodes."""
        if self._job.is_announced or not self._states.needs_loaded:
            return False
        is_leaving = self.hold_all_copies(plan.megatron.holders)
        return is_leaving and not self._states.is_saved(RestorePoint(plan.resume_step - 1))

    def _is_ending(self) -> bool:
        """Return whether the job is already ending in a way that needs no faster save."""
        states = self._states
        return self._job.ending is not None and (
            not states.takes_snapshots or states.is_saved(None)
        )

    def _awaits_reports(self) -> bool:
        job = self._job
        states = self._states
        if not job.is_announced or not states.takes_snapshots or states.writes.is_under_way:
            return False
        is_asked = job.ending is not None and job.ending.asked_in == max(job.plans)
        if is_asked and not (job.stops_at_once or any(job.quiescence.snapshots.values())):
            # The ranks are saving instead of pausing.
            return False
        state = newest_state(states.loadable())
        return state is None or not (states.is_saved(state) and states.is_saved(None))

    def _needs_them(self, plan: Plan) -> bool:
        """Return whether the draining nodes take the snapshot, or needed GPUs, with them."""
        job = self._job
        megatron_part = plan.megatron
        if self.nodes.isdisjoint(m.device.node for _, m in plan.placement):
            return False
        nodes = {member.device.node for _, member in plan.whole_placement}
        holders = [(node, megatron_part.buddies.get(node, node)) for node in nodes]
        restoring = megatron_part.holders if self._states.needs_loaded else ()
        if self._states.takes_snapshots and self.hold_all_copies([*holders, *restoring]):
            return True
        return isinstance(self._plan_without_them(job.situation()), NoPlan)

    def _reason_to_end(self) -> str:
        job = self._job
        if job.shape.return_seconds is not None:
            return ""
        plan = self._plan_without_them(job.situation().with_starting(job.members.starting()))
        return f"{self.reason}: {plan.reason}" if isinstance(plan, NoPlan) else ""

    def _plan_without_them(self, situation: PlannerInput) -> Plan | NoPlan:
        job = self._job
        committed = self._states.committed
        restart = Restart(RestorePoint(committed), committed, job.members.agents)
        return plan_restart(job.shape, self.without_them(situation), restart)
