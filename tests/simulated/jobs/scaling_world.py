"""Simulated jobs that are asked to scale, and whose nodes join late.

All faults and invariants of the underlying worlds apply. A third of the runs have no faults. In
those runs, every plan must have full replicas, and the last request must be fulfilled. Users
also ask for checkpoints, and each request must get one answer.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random
from typing import Any

from fault_injector import FaultInjector
from guest_world import GuestWorld
from sim_agent import SimAgent
from sim_process import Body, Process, Task
from sim_store import SimChange
from store_port import JOB
from world import World

from everstep.elastic.controller.base.events import Finish
from everstep.elastic.planning.shape.job_shape import JobShape, ReplicaRange
from everstep.elastic.protocol.keys import key_of
from everstep.elastic.protocol.messages import (
    Adopt,
    CheckpointRequested,
    ScaleRequested,
    ScaleState,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import generation_of
from everstep.health.events import DeviceId

STEPS_TO_SETTLE = 14
"""No request is made in so many last steps."""


class Scaled:
    """Comes before a world. `sizes` are those of its plans, without repetitions."""

    def __init__(self, seed: int, **kwargs: Any) -> None:
        self._scaling_rng = rng = Random(f"{seed} scaling")
        self.is_undisturbed = seed % 3 == 1
        self.state, self.sizes, self._wanted = ScaleState(), list[int](), {0}
        super().__init__(seed, **kwargs)
        if self.is_undisturbed:
            self.injector._faults, self.injector._first_loss = [], None
            self.injector._mishaps, self.flaw = [], ""
            self.script.trouble = ""
        steps = range(self.shape.steps - STEPS_TO_SETTLE)
        self._request_steps = set(rng.sample(steps, rng.randint(0, 4)))
        self._save_steps = set(Random(f"{seed} saves").sample(steps, seed % 4))

    def draw_shape(self) -> JobShape:
        shape, rng = super().draw_shape(), self._scaling_rng
        self._together = shape.megatron.replicas_together
        most = shape.replicas + rng.choice((0, 1, 2, 2)) * self._together
        return replace(
            shape,
            steps=shape.steps + STEPS_TO_SETTLE,
            global_batch_size=shape.global_batch_size * -(-most // shape.replicas),
            scaling=ReplicaRange(shape.replicas, shape.megatron.fewest_replicas, most),
        )

    def draw_devices(self) -> tuple[DeviceId, ...]:
        first, shape = super().draw_devices(), self.shape
        self._per_node, self._first_nodes = max(d.index for d in first) + 1, first[-1].node + 1
        # As in a real job, what the first nodes have beyond the grid is spare.
        spares = self._first_nodes * self._per_node - shape.workers
        self.shape = replace(shape, scaling=replace(shape.scaling, spares=spares))
        count = self._nodes_for(shape.most_replicas) * self._per_node
        return tuple(DeviceId(*divmod(number, self._per_node)) for number in range(count))

    def _nodes_for(self, replicas: int) -> int:
        shape = self.shape
        return -(-(replicas * shape.tensor * shape.stages + shape.scaling.spares) // self._per_node)

    def start_agent(self, agent: SimAgent) -> None:
        if agent.node < self._first_nodes:
            super().start_agent(agent)
        elif self.is_undisturbed or self._scaling_rng.random() < 0.85:
            self.clock.after(6.0 * self._scaling_rng.random(), agent.start)

    # The operator.

    def reached(self, worker: Any, point: str) -> None:
        super().reached(worker, point)
        if worker.step in self._request_steps:
            self._request_steps.remove(worker.step)
            Task(operator := Process(self.clock, "operator"), self._ask(operator)).start()
        if worker.step in self._save_steps:
            self._save_steps.remove(worker.step)
            Task(user := Process(self.clock, "user"), self._ask_to_save(user, worker.step)).start()

    def _ask_to_save(self, user: Process, step: int) -> Body:
        request = CheckpointRequested(str(step))
        self.clock.log("%s", request)
        yield self.store.put(user, key_of(JOB, request), request)

    def _ask(self, operator: Process) -> Body:
        """Mostly for a size that the job can have, and then often for one that it cannot."""
        rng, most = self._scaling_rng, self.shape.most_replicas
        for replicas in (rng.randrange(0, most + 1, self._together), most + 1)[: rng.randint(1, 2)]:
            request = ScaleRequested(f"{rng.random():.6f}", replicas, "a test")
            self.clock.log("%s", request)
            yield self.store.put(operator, key_of(JOB, request), request)
            yield operator.sleep(rng.random())

    def _give_back(self, nodes: tuple[int, ...]) -> None:
        for agent in map(self.agents.get, nodes):
            if not agent.process.dead and not agent.leaving:
                self.injector.last_fault_at = max(self.injector.last_fault_at, self.clock.now)
                agent.process.call(agent.drain, self._scaling_rng.choice((1.0, 5.0, None)))

    # The oracle.

    def _observe(self, process: Process, change: SimChange, before: Any) -> None:
        super()._observe(process, change, before)
        match change.value:
            case ScaleState() as state:
                self._check_state(state)
            case Adopt() | PlanChange():
                self._check_size(self.oracle.plans[generation_of(change.value)])

    def _check_state(self, state: ScaleState) -> None:
        check, before, self.state = self.clock.check, self.state, state
        self._wanted.add(state.wanted)
        check(state.wanted <= self.shape.most_replicas, "%s is accepted", state)
        if state.refused:
            check(state.wanted == before.wanted, "a refusal changes %s to %s", before, state)
        elif state.generation:
            plan = self.oracle.plans[state.generation]
            used = {member.device.node for _, member in plan.placement}
            check(state.replicas == self.sizes[-1], "%s, at %d", state, self.sizes[-1])
            check(used.isdisjoint(state.free), "%s, but %s are in use", state, used)
            if not self.is_undisturbed:
                self._give_back(state.free)
            elif state.wanted == state.replicas:
                fewest = self._nodes_for(state.replicas)
                check(len(used) <= fewest, "%s on %d nodes, not %d", state, len(used), fewest)

    def _check_size(self, plan: Plan) -> None:
        check, limits = self.clock.check, self.shape.scaling
        size, before = plan.full_replicas or limits.first, (self.sizes or [limits.first])[-1]
        check(len(plan.rows) <= size, "%d replicas at a size of %d", len(plan.rows), size)
        groups = Counter(replica // self._together for replica in plan.rows)
        check(len(groups) * self._together <= size, "the groups %s at a size of %d", groups, size)
        is_allowed = any(
            min(before, wanted) <= size <= max(before, wanted)
            if wanted
            else min(before, limits.first) <= size <= limits.most
            for wanted in self._wanted
        )
        check(is_allowed, "the job goes from %d to %d replicas unasked", before, size)
        is_full = len(plan.placement) * limits.first == self.shape.workers * size
        is_full &= plan.throughput == 1 or size == before
        check(is_full or not self.is_undisturbed, "a healthy job is degraded: %s", plan.reason)
        self._wanted = {self.state.wanted}
        if self.sizes[-1:] != [size]:
            self.sizes.append(size)

    def finish(self, finish: Finish, seen: int) -> None:
        super().finish(finish, seen)
        if self.is_undisturbed and (wanted := self.state.wanted):
            reached = self.sizes[-1], self.state.replicas
            self.clock.check(reached == (wanted, wanted), "%s at the end: %s", reached, self.state)


class ScaledWorld(Scaled, World):
    """A job with all kinds of faults."""


class ScaledGuestWorld(Scaled, GuestWorld):
    """A job that may run guests."""

    def new_injector(self, *, sets_clocks: bool) -> FaultInjector:
        # Its oracle would wait for all nodes, and for a job whose size never changes.
        self.only_guests_fail = False
        return super().new_injector(sets_clocks=sets_clocks)
