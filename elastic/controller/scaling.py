"""Decides when a running job changes its number of data-parallel replicas (its size).

This module is pure. `JobShape.replicas` is the current size, so planning, repairs and throughput
need not know about other sizes. The size changes only when the workers are told to stop for a new
plan, and each plan records it. It does not change before the first plan, while a step is being
rerun, while an `everstep update` is being tried, or once the job is ending.

- **With a scaling request**, the job shrinks at once, and grows as far as the available nodes
  allow. Failures do not change that size.
- **Without a request**, the job grows and shrinks as nodes join and leave, between its initial and
  its largest size.
- **If the job commits no step at a new size**, for example for lack of memory, it returns to the
  previous size.

When the job shrinks, the planner keeps the replicas that have the most GPUs left, and the workers
of the other replicas hand over their state.

After a request, the job moves onto the fewest nodes. During the move, the GPUs of the other nodes
count as degraded, so the planner moves work off them unless a rank would be left without a GPU.
Afterward they are ordinary spares until their agents leave.

The accepted request is stored as a `ScaleState`. The store key of the request cannot serve that
purpose, because the next request overwrites it even if that request is refused.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from everstep.elastic.controller.events import Effect, Send
from everstep.elastic.planning.job_shape import ReplicaRange, preferred_devices
from everstep.elastic.planning.sizes import (
    nodes_to_keep,
    range_of,
    size_for,
    size_problem,
    smallest_as_fast,
)
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.requests import (
    ScaledEntry,
    ScaleRefusedEntry,
    ScaleRequestedEntry,
    ScaleRevertedEntry,
)
from everstep.elastic.protocol.messages import ScaleRequested, ScaleState
from everstep.elastic.protocol.plan import Action, Plan
from everstep.health.events import DeviceId
from everstep.health.formatting import counted

if TYPE_CHECKING:
    from everstep.elastic.controller.generations import Job

ATTEMPTS = 2
"""The number of plans at a new job size that may fail before their first step. A single failure may
be bad luck."""


def scale_entry(state: ScaleState) -> JournalEntry:
    """Return the journal entry for the latest change to the job's scaling `state`."""
    if state.refused:
        return ScaleRefusedEntry(request=state.request, reason=state.refused)
    request, wanted, reason = state.request, state.wanted, state.reason
    if state.returns_in and not state.generation:
        return ScaleRevertedEntry(
            request=request, wanted=wanted, reason=reason, generation=state.returns_in
        )
    if not state.generation:
        return ScaleRequestedEntry(request=request, wanted=wanted, reason=reason)
    return ScaledEntry(
        request=request,
        wanted=wanted,
        reason=reason,
        generation=state.generation,
        replicas=state.replicas,
        free=state.free,
    )


class Scaling:
    """The logic that changes the number of data-parallel replicas of the running `job`.

    `devices` are all GPUs that the cluster may ever have. `vacated` has the GPUs of the nodes that
    the job is moving off.
    """

    def __init__(self, job: Job, devices: Sequence[DeviceId]) -> None:
        self._job, self._devices = job, devices
        job.shape = dataclasses.replace(job.shape, scaling=range_of(job.shape, len(devices)))
        self._state = ScaleState(replicas=self._range.first)
        self._packed_for: tuple[str, int] | None = None
        self._failed: set[int] = set()
        """The generations at the present size that failed before they committed a step."""
        self.vacated: frozenset[DeviceId] = frozenset()
        job.shape = dataclasses.replace(job.shape, replicas=self._planned_size)
        first = devices[: self._needed_devices]
        self.nodes_at_start = len({device.node for device in first})
        job.members.expect(preferred_devices(job.shape, first), self.nodes_at_start)

    def take_over(
        self, state: ScaleState | None, request: ScaleRequested | None, now: float
    ) -> list[Effect]:
        """Restore the scaling state from the store after a change of leader.

        Call this once the job's workers are known.
        """
        job, self._state = self._job, state or self._state
        effects: list[Effect] = [scale_entry(state)] if state else []
        effects += self.record_request(request) if request else []
        if job.plans and (state or self._planned_size != self._range.first):
            self._choose_nodes(now)
        if job.generation not in job.plans:
            self.resize(now)
        return effects

    def record_request(self, request: ScaleRequested) -> list[Effect]:
        """Accept or refuse a scaling request, unless it was answered before."""
        if request.id == self._state.request:
            return []
        wanted = request.replicas
        problem = size_problem(self._job.shape, wanted) if wanted else ""
        if not self._job.survives_a_pause:
            problem = "the job takes no snapshots and has no --save, so a restart would lose it"
        if problem:
            return self._store(replace(self._state, request=request.id, refused=problem))
        self.vacated = frozenset()
        return self._store(ScaleState(request.id, wanted, request.reason, self._state.replicas))

    def record_failure(self, cause: str) -> list[Effect]:
        """Count a failure that occurs after scaling, before any step at the new replica count.

        After `ATTEMPTS` such failures, the job returns to its previous number of replicas.
        """
        job, state, size = self._job, self._state, self._job.shape.replicas
        is_chosen = size > state.replicas or state.wanted == size < state.replicas
        if not is_chosen or self._planned_size != size or self._has_trained or job.ending:
            return []
        self._failed.add(max(job.plans))
        if len(self._failed) < ATTEMPTS:
            return []
        reason = job.failures.with_first_failure(f"it could not train at a size of {size}: {cause}")
        back = ScaleState(state.request, state.replicas, reason, state.replicas)
        job.shape = dataclasses.replace(job.shape, replicas=state.replicas)
        self.vacated = frozenset()
        return self._store(replace(back, returns_in=job.generation))

    def resize(self, now: float) -> None:
        """Update the job's number of data-parallel replicas before a reconfiguration."""
        job, replicas = self._job, self._target(now)
        if replicas != job.shape.replicas or replicas != self._planned_size:
            job.shape = dataclasses.replace(job.shape, replicas=replicas)
            self._failed.clear()
            self._pack(now)

    def announce_if_due(self, now: float) -> list[Effect]:
        """Start reconfiguring the job if its number of replicas should change.

        If the job already has the requested number, choose the GPUs to vacate so that it uses fewer
        nodes.
        """
        job = self._job
        if (replicas := self._target(now)) != job.shape.replicas:
            return job.announce(self._change(job.shape.replicas, replicas), False, now)
        if self._is_pending and self._packed_for != (self._state.request, replicas):
            self._pack(now)
        return []

    def settle(self) -> list[Effect]:
        """Report that scaling is complete, once the job has committed a step on its new GPUs."""
        job, state = self._job, self._state
        is_packed = self._packed_for == (state.request, job.shape.replicas)
        if not (self._is_pending and is_packed and self._has_trained):
            return []
        free = tuple(sorted({device.node for device in self.vacated} - job.nodes_in_use()))
        self.vacated, self._packed_for, self._failed = frozenset(), None, set()
        reached = {"replicas": job.shape.replicas, "generation": job.generation, "free": free}
        return self._store(replace(state, refused="", **reached))

    def hand_to(self, plan: Plan) -> Plan:
        """Return `plan` with the job's target number of replicas filled in.

        If that number has changed, the plan's `action` and `reason` fields report the resize.
        """
        job = self._job
        before, size = self._planned_size, job.shape.full_replicas
        if not self.is_resized:
            return replace(plan, full_replicas=size) if size else plan
        change = self._change(before, job.shape.replicas)
        if len(plan.placement) == job.shape.workers:
            plan = replace(plan, throughput=1.0)
        action = plan.action if plan.rolls_back else Action.RESIZE
        return replace(plan, full_replicas=size, action=action, reason=f"{change}; {plan.reason}")

    def _target(self, now: float) -> int:
        """Return the number of replicas that the job should have now."""
        job, limits, wanted = self._job, self._range, self._state.wanted
        size, members = job.shape.replicas, job.members
        is_fixed = not wanted and size == limits.first == limits.most
        if is_fixed or wanted == size or not self.may_change:
            return size
        if 0 < wanted < size:
            return wanted
        # Only whole nodes count, so the failure of a GPU never changes the size.
        devices = {node: len(agent.devices) for node, agent in members.agents.items()}
        if not wanted:
            leaving = {device.node for device in members.leaving() | members.asked_to_leave()}
            staying = sum(count for node, count in devices.items() if node not in leaving)
            if (left := max(limits.first, size_for(job.shape, staying))) < size:
                return left
        if members.starting():
            # Nodes often come together, and one pause serves them all.
            return size
        usable = sum(devices[node] for node in self._usable(now))
        if wanted:
            return max(size, min(wanted, size_for(job.shape, usable)))
        possible = size_for(job.shape, usable - limits.spares)
        return max(size, min(possible, limits.first), smallest_as_fast(job.shape, possible))

    @property
    def _range(self) -> ReplicaRange:
        assert self._job.shape.scaling is not None
        return self._job.shape.scaling

    @property
    def _planned_size(self) -> int:
        plan = self._job.plan
        return (plan.full_replicas if plan else 0) or self._range.first

    @property
    def is_resized(self) -> bool:
        """Whether the job's target replica count has changed since its latest plan was made."""
        return self._planned_size != self._job.shape.replicas

    @property
    def _has_trained(self) -> bool:
        """Whether a step has been committed under the newest plan."""
        plan = self._job.plan
        return plan is not None and self._job.step_in_flight() > plan.resume_step

    @property
    def may_change(self) -> bool:
        """Whether the job may change its number of replicas now.

        It may not before it has started, while it reruns a suspicious step, which must be repeated
        unchanged, or while it tries an `everstep update`, which an interruption would revert.
        """
        job, plan = self._job, self._job.plan
        if plan is None or job.ending or job.pending_reruns.open or not job.survives_a_pause:
            return False
        step = job.step_in_flight()
        if plan.snapshots and plan.snapshots.trial and step <= plan.resume_step:
            return False
        return step < job.shape.steps - 1 and (
            plan.pending_rerun is None or step > plan.pending_rerun.step
        )

    @property
    def _is_pending(self) -> bool:
        """Whether the job has a change of size whose completion is not yet in the journal."""
        state, size = self._state, self._job.shape.replicas
        return state.replicas != size or (state.wanted == size and not state.generation)

    @property
    def _needed_devices(self) -> int:
        return self._job.shape.workers + self._range.spares

    def _usable(self, now: float) -> Counter[int]:
        """Count each node's ready workers, except on draining, degraded or quarantined GPUs."""
        job, members = self._job, self._job.members
        avoided = members.leaving() | members.asked_to_leave() | members.degraded()
        devices = members.workers().keys() - avoided - job.quarantine.held(now)
        return Counter(device.node for device in devices)

    def _pack(self, now: float) -> None:
        members, size = self._job.members, self._job.shape.replicas
        kept = self._choose_nodes(now)
        others = (agent for node, agent in members.agents.items() if node not in kept)
        gives_back = self._state.wanted == size and self._usable(now).total() >= len(
            members.preferred
        )
        self.vacated = frozenset(d for agent in others for d in agent.devices if gives_back)
        self._packed_for = self._state.request, size
        members.changes += 1

    def _choose_nodes(self, now: float) -> set[int]:
        """Choose the nodes that the job keeps after scaling, and prefer their GPUs for ranks."""
        job = self._job
        kept = set(nodes_to_keep(self._usable(now), self._needed_devices))
        devices = sorted(self._devices, key=lambda device: device.node not in kept)
        nodes = {device.node for device in devices[: self._needed_devices]}
        job.members.expect(preferred_devices(job.shape, devices), len(nodes))
        return kept

    def _change(self, before: int, after: int) -> str:
        why = f"nodes have {'joined' if after > before else 'left'}"
        why = self._state.reason if self._state.wanted else why
        return f"the job goes from {before} to {counted(after, 'replica')} ({why})"

    def _store(self, state: ScaleState) -> list[Effect]:
        self._state = state
        return [Send(state), scale_entry(state)]
