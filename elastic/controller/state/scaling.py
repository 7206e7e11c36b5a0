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

When the job shrinks, the planner keeps the replicas that have the most GPUs left.

After a request, the job moves onto the fewest nodes. During the move, the GPUs of the other nodes
count as degraded, so the planner moves work off them unless a rank would be left without a GPU.
Afterward they are ordinary spares until their agents leave.

The accepted request is stored as a `ScaleState`. The store key of the request cannot serve that
purpose, because the next request overwrites it even if that request is refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set

from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.workers.bans import Bans
from everstep.elastic.controller.workers.membership import Membership
from everstep.elastic.planning.shape.job_shape import JobShape, ReplicaRange, preferred_devices
from everstep.elastic.planning.sizes import nodes_to_keep, size_for, smallest_as_fast
from everstep.elastic.protocol.bans import Source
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


def scale_entry(state: ScaleState) -> JournalEntry:
    """Return the journal entry for the latest change to the job's scaling `state`."""
    if state.refused:
        return ScaleRefusedEntry(request=state.request, reason=state.refused)
    request = state.request
    wanted = state.wanted
    reason = state.reason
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
    """The size that a running job should have, and the nodes that it keeps at that size.

    `devices` are all GPUs that the cluster may ever have. `vacated` has the GPUs of the nodes that
    the job is moving off.
    """

    def __init__(
        self,
        shape: JobShape,
        devices: Sequence[DeviceId],
        plans: Mapping[int, Plan],
        members: Membership,
        bans: Bans,
    ) -> None:
        self._devices = devices
        self._plans = plans
        self._members = members
        self._bans = bans
        self._state = ScaleState(replicas=_range(shape).first)
        self._packed_for: tuple[str, int] | None = None
        self.vacated: frozenset[DeviceId] = frozenset()
        first = devices[: _needed_devices(shape)]
        self.nodes_at_start = len({device.node for device in first})
        members.expect(preferred_devices(shape, first), self.nodes_at_start)

    def take_over(self, state: ScaleState | None, shape: JobShape) -> list[Effect]:
        """Restore the stored `state` after a change of leader, once the workers are known."""
        self._state = state or self._state
        if self._plans and (state or planned_size(shape, self._plans) != _range(shape).first):
            self._choose_nodes(shape)
        return [scale_entry(state)] if state else []

    def record_request(self, request: ScaleRequested, problem: str) -> list[Effect]:
        """Accept a new scaling request, or refuse it if there is a `problem`."""
        if request.id == self._state.request:
            return []
        if problem:
            return self._store(replace(self._state, request=request.id, refused=problem))
        self.vacated = frozenset()
        return self._store(
            ScaleState(request.id, request.replicas, request.reason, self._state.replicas)
        )

    def size_before(self, shape: JobShape) -> int | None:
        """Return the size to go back to, if the latest plan has one that is not yet proven."""
        state = self._state
        size = shape.replicas
        is_chosen = size > state.replicas or state.wanted == size < state.replicas
        return state.replicas if is_chosen and not self.is_resized(shape) else None

    def revert(self, reason: str, generation: int, size: int) -> list[Effect]:
        """Record that the job returns to `size` in `generation`."""
        self.vacated = frozenset()
        back = ScaleState(self._state.request, size, reason, size, returns_in=generation)
        return self._store(back)

    def pack_if_due(self, shape: JobShape) -> None:
        """Choose the GPUs to vacate, if the job already has the size that was requested."""
        if self._is_pending(shape.replicas) and not self.is_settling(shape.replicas):
            self.pack(shape)

    @property
    def is_requested(self) -> bool:
        """Whether somebody has asked for a size, so that the job does not choose its own."""
        return bool(self._state.wanted)

    def is_settling(self, size: int) -> bool:
        """Return whether a change to this size only awaits a committed step."""
        return self._is_pending(size) and self._packed_for == (self._state.request, size)

    def settle(self, size: int, generation: int, nodes_in_use: Set[int]) -> list[Effect]:
        """Report that scaling is complete, and which nodes it has freed."""
        free = tuple(sorted({device.node for device in self.vacated} - nodes_in_use))
        self.vacated = frozenset()
        self._packed_for = None
        reached = replace(self._state, refused="", replicas=size, generation=generation, free=free)
        return self._store(reached)

    def annotate_plan(self, plan: Plan, shape: JobShape) -> Plan:
        """Return `plan` with the job's target number of replicas filled in.

        If that number has changed, the plan's `action` and `reason` fields report the resize.
        """
        before = planned_size(shape, self._plans)
        size = shape.full_replicas
        if not self.is_resized(shape):
            return replace(plan, full_replicas=size) if size else plan
        change = self.describe(before, shape.replicas)
        if len(plan.placement) == shape.workers:
            plan = replace(plan, throughput=1.0)
        action = plan.action if plan.rolls_back else Action.RESIZE
        return replace(plan, full_replicas=size, action=action, reason=f"{change}; {plan.reason}")

    def target(self, shape: JobShape) -> int:
        """Return the number of replicas that the job should have now."""
        limits = _range(shape)
        wanted = self._state.wanted
        size = shape.replicas
        members = self._members
        is_fixed = not wanted and size == limits.first == limits.most
        if is_fixed or wanted == size:
            return size
        if 0 < wanted < size:
            return wanted
        # Only whole nodes count, so the failure of a GPU never changes the size.
        devices = {node: len(agent.devices) for node, agent in members.agents.items()}
        if not wanted:
            leaving = {device.node for device in members.leaving() | members.asked_to_leave()}
            staying = sum(count for node, count in devices.items() if node not in leaving)
            if (left := max(limits.first, size_for(shape, staying))) < size:
                return left
        if members.starting():
            # Nodes often come together, and one pause serves them all.
            return size
        usable = sum(devices[node] for node in self._usable())
        if wanted:
            return max(size, min(wanted, size_for(shape, usable)))
        possible = size_for(shape, usable - limits.spares)
        return max(size, min(possible, limits.first), smallest_as_fast(shape, possible))

    def is_resized(self, shape: JobShape) -> bool:
        """Return whether the job's size has changed since its latest plan was made."""
        return planned_size(shape, self._plans) != shape.replicas

    def _is_pending(self, size: int) -> bool:
        """Return whether the completion of a change of size is not yet in the journal."""
        state = self._state
        return state.replicas != size or (state.wanted == size and not state.generation)

    def _usable(self) -> Counter[int]:
        """Count each node's ready workers, except on draining, degraded or quarantined GPUs."""
        members = self._members
        avoided = members.leaving() | members.asked_to_leave() | members.degraded()
        devices = members.workers().keys() - avoided - self._bans.gpus(Source.QUARANTINE)
        return Counter(device.node for device in devices)

    def pack(self, shape: JobShape) -> None:
        """Choose the nodes for the size that the job's next plan will have."""
        members = self._members
        size = shape.replicas
        kept = self._choose_nodes(shape)
        others = (agent for node, agent in members.agents.items() if node not in kept)
        gives_back = self._state.wanted == size and self._usable().total() >= len(members.preferred)
        self.vacated = frozenset(d for agent in others for d in agent.devices if gives_back)
        self._packed_for = self._state.request, size
        members.reconsider()

    def _choose_nodes(self, shape: JobShape) -> set[int]:
        """Choose the nodes that the job keeps after scaling, and prefer their GPUs for ranks."""
        kept = set(nodes_to_keep(self._usable(), _needed_devices(shape)))
        devices = sorted(self._devices, key=lambda device: device.node not in kept)
        nodes = {device.node for device in devices[: _needed_devices(shape)]}
        self._members.expect(preferred_devices(shape, devices), len(nodes))
        return kept

    def describe(self, before: int, after: int) -> str:
        """Describe a change of size and its cause."""
        why = f"nodes have {'joined' if after > before else 'left'}"
        why = self._state.reason if self._state.wanted else why
        return f"the job goes from {before} to {counted(after, 'replica')} ({why})"

    def _store(self, state: ScaleState) -> list[Effect]:
        self._state = state
        return [Send(state), scale_entry(state)]


def planned_size(shape: JobShape, plans: Mapping[int, Plan]) -> int:
    """Return the job's size under the latest of its `plans`, or else its initial size."""
    return (plans[max(plans)].full_replicas if plans else 0) or _range(shape).first


def _range(shape: JobShape) -> ReplicaRange:
    assert shape.scaling is not None
    return shape.scaling


def _needed_devices(shape: JobShape) -> int:
    return shape.workers + _range(shape).spares
