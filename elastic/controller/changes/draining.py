"""Changes of plan that no failure forces, made after the current step. This module is pure.

Such a change drains a node, adds ready workers, mitigates stragglers, tries an update, or changes
the job's size (`elastic.controller.state.scaling`). A draining node may leave once no plan needs
it. If the job cannot spare it, the job saves at once (`Job.save_before_drain`).
"""

from __future__ import annotations

from collections.abc import Collection

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.changes.pauses import Pauses
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.predictions import can_replace, newcomers, without_leaving
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.planning.straggler_mitigation import best_to_exclude
from everstep.elastic.protocol.journal.requests import DrainedEntry, DrainWaitsEntry
from everstep.elastic.protocol.messages import AgentRecord, Leave
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.health.events import DeviceId

SIGNAL_SKEW_SECONDS = 1.0
"""The time within which a SIGTERM for the whole job usually reaches all of its nodes."""


class Draining:
    """The logic for reconfiguring `job` without a failure, such as to drain a node.

    It remembers which changes it has already considered.
    """

    def __init__(self, job: Job, pauses: Pauses) -> None:
        self._job = job
        self._pauses = pauses
        self._considered: object = None
        self._drain_considered = 0
        self._mitigated: object = None
        self._in_use: tuple[object, frozenset[int]] = (None, frozenset())

    def improve(self, now: float) -> list[Effect]:
        """Reconfigure the job if that moves it off a draining node or puts idle GPUs to work."""
        job = self._job
        plan = self._job.plan
        # If a plan has no use for the available workers, that holds until they change.
        available = job.members.changes
        considered = (job.generation, available, job.may_pause)
        is_last = job.step_in_flight() >= job.shape.steps - 1
        if plan is None or considered == self._considered or is_last or job.ending:
            return []
        if self._may_all_drain(now):
            return []
        self._considered = considered
        situation = job.situation()
        waits: list[Effect] = []
        # Checked once for each set of available workers, since nothing else changes the answer.
        if available != self._drain_considered:
            self._drain_considered = available
            waits = self._give_up_draining(situation.with_degraded(), plan, now)
            if job.phases.is_interrupted:
                return waits
        if not job.may_pause:
            return waits
        impaired = sorted(m.device for m in job.placed if m.device in situation.degraded)
        if impaired and can_replace(job.shape, situation, plan):
            names = ", ".join(map(str, impaired))
            return [*waits, *job.stop_ranks(f"other GPUs can replace {names}", now, urgent=False)]
        wanted = newcomers(job.shape, situation, plan)
        if not wanted:
            return waits
        if postponed := self._pauses.postpone_growth(wanted, now):
            return waits + postponed
        if job.awaits_warm_up(wanted, now):
            return waits
        names = ", ".join(str(member.device) for member in wanted)
        return [*waits, *job.stop_ranks(f"{names} can join the job", now, urgent=False)]

    def _may_all_drain(self, now: float) -> bool:
        """Return whether other nodes' signals may yet arrive, for which the ranks should save."""
        since = (agent.drains_since for agent in self._job.members.draining)
        return any(at is not None and now < at + SIGNAL_SKEW_SECONDS for at in since)

    def rescale(self, now: float) -> list[Effect]:
        """Reconfigure the job if it should change its number of replicas or use fewer nodes."""
        job = self._job
        scaling = self._job.scaling
        size = self._job.shape.replicas
        effects: list[Effect] = []
        if job.may_resize and job.may_pause:
            target = scaling.target(job.shape)
            if (
                target > size
                and not scaling.is_requested
                and not self._pauses.pays(size, target, now)
            ):
                effects = self._pauses.postpone_scaling(target, now)
            elif target > size and job.awaits_warm_up(job.members.alive(), now):
                return []
            elif target != size:
                return job.stop_ranks(scaling.describe(size, target), now, urgent=False)
            scaling.pack_if_due(job.shape)
            if scaling.vacated:
                effects += self.improve(now)
        if not job.phases.is_interrupted and scaling.is_settling(size) and job.has_trained:
            effects += scaling.settle(size, job.generation, job.nodes_in_use())
        return effects

    def mitigate_stragglers(self, now: float) -> list[Effect]:
        """Reconfigure the job if it is faster without slow GPUs."""
        job = self._job
        plan = self._job.plan
        slow = self._job.slow
        if (
            not slow.slowness
            or not plan
            or not job.may_pause
            or job.ending
            or job.step_in_flight() >= job.shape.steps - 1
        ):
            return []
        overdue = slow.overdue()
        # Tried once for each situation, so that a plan that gains too little is not repeated.
        if self._mitigated == (known := (slow.changes, job.members.changes, overdue)):
            return []
        self._mitigated = known
        least = job.shape.rules.least_gain
        placed = [member.device for member in job.placed if member.device in overdue]
        devices, gain = best_to_exclude(job.shape, job.situation(), plan, slow.slowness, placed)
        if gain > least:
            job.bans.add(slow.leave_out(devices, job.bans.expired, now))
            names = ", ".join(few(map(str, devices)))
            return job.stop_ranks(
                f"the job is {gain:.0%} faster without {names}", now, urgent=False
            )
        return []

    def advance_update(self, now: float) -> list[Effect]:
        """Have a worker check a requested `everstep update`, and then pause the ranks to try it."""
        job = self._job
        updates = job.updates
        if (request := updates.request) is None:
            return []
        if job.ending is not None:
            return updates.refuse("the job is ending")
        if updates.checked is None:
            return updates.begin_check(job.members.alive(), job.placed)
        if problem := job.update_problem(updates.checked):
            return updates.refuse(problem)
        if not job.may_pause:
            return []
        updates.record_pause(job.generation + 1)
        return job.stop_ranks(f"update {request.id} is ready for its trial", now, urgent=False)

    def _give_up_draining(self, situation: PlannerInput, plan: Plan, now: float) -> list[Effect]:
        """Reconfigure the job so that it stops using its draining nodes.

        If the job cannot spare all of these nodes, it tries to leave only those whose agents are
        shutting down. It keeps the nodes that merely have a hardware warning or a drain request.
        """
        waits: list[Effect] = []
        while nodes := placed_nodes(self._job, situation.leaving):
            choice = without_leaving(self._job.shape, situation, plan)
            if not isinstance(choice, NoPlan):
                names = ", ".join(f"node{node} drains" for node in nodes)
                return [*waits, *self._job.stop_ranks(names, now, urgent=False)]
            waits.append(DrainWaitsEntry(nodes=nodes, reason=choice.reason))
            if not situation.asked:
                return waits + self._job.save_before_drain(now)
            situation = situation.with_asked()
        return waits

    def dismiss(self) -> list[Effect]:
        """Tell each draining agent that it may exit, if the job does not use its node."""
        job = self._job
        draining = self._job.members.draining
        if not draining:
            return []
        # This runs for every event. The nodes change only when a plan is made, runs or commits.
        known = (job.planned, job.ran, job.has_trained)
        if known != self._in_use[0]:
            self._in_use = known, job.nodes_in_use()
        rendezvous = job.plan.rendezvous if job.plan and known[0] != job.ran else None
        effects: list[Effect] = []
        for agent in draining:
            if agent.node not in self._in_use[1] and agent.rendezvous != rendezvous:
                effects += let_go(job, agent)
        return effects


def let_go(job: Job, agent: AgentRecord) -> list[Effect]:
    """Tell a draining agent that it may exit."""
    job.members.dismiss(agent.node, agent.life)
    return [Send(Leave(agent.node, agent.life)), DrainedEntry(node=agent.node, life=agent.life)]


def placed_nodes(job: Job, devices: Collection[DeviceId]) -> list[int]:
    """Return the nodes on which the job currently trains with any of the GPUs in `devices`."""
    return sorted({m.device.node for m in job.placed if m.device in devices})
