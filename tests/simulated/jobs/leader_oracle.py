"""Checks the writes to the store, and the plans and orders of each leader."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from oracle_state import EXCUSE_SECONDS, OracleState, held_layouts, newest_decided_step
from sim_process import Process
from sim_store import SimChange
from sim_worker import SimWorker

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.keys import leader_key
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    CheckpointRefused,
    Failed,
    Fence,
    Finalized,
    NodeProgress,
    NodeReport,
    Order,
    Quiesce,
    Stop,
    WholePlan,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange, changed
from everstep.elastic.protocol.plan_history import generation_of, newest_return
from everstep.elastic.protocol.topology import Member
from everstep.health.events import FaultKind
from everstep.ntp.layout.atoms import USUAL_AXES

JOB = "job"


class LeaderOracle(OracleState):
    # What is written.

    def observe(self, process: Process, change: SimChange, before: Any) -> None:
        """A write to the store, by whom and instead of what."""
        value, check = change.value, self._clock.check
        self.avoidance.observe(change, before)
        if change.key == leader_key(JOB):
            self._leader = value
            return
        if isinstance(value, Order):
            check(process.name == self._leader, f"{process.name} wrote {change.key}, not leading")
        match value:
            case None:
                if isinstance(before, AgentRecord):
                    self._lost |= dict.fromkeys(before.ready, change.revision)
                    newest = self.plans.get(max(self.plans, default=0))
                    placed = {member for _, member in newest.placement} if newest else set()
                    self._torn |= dict.fromkeys(placed.intersection(before.ready), change.revision)
                elif isinstance(before, Adopt | PlanChange):
                    gone, kept = generation_of(before), self._whole_plan
                    check(gone < kept, f"plan {gone} is gone before {kept}")
            case WholePlan(plan):
                check(plan == self.plans[plan.generation], f"plan {plan.generation} is another one")
                self._whole_plan = plan.generation
            case Quiesce(generation):
                self.announcements.add(generation)
                self.saves.disturbed()
                if value.abort_all:
                    self.result_lost_until = 0.0
                check(
                    generation > self._announced or value == before,
                    f"generation {generation} was announced after {self._announced}",
                )
                self._announced = generation
            case Adopt() | PlanChange():
                plan = value.plan if isinstance(value, Adopt) else self._changed(process, value)
                check(before in (None, value), f"plan {plan.generation} is written twice")
                newest = max(self.plans, default=0)
                check(plan.generation > newest, f"plan {plan.generation} follows {newest}")
                check(
                    plan.generation == self._announced,
                    f"plan {plan.generation} answers announcement {self._announced}",
                )
                failed = {("failure", str(each.member)) for each in plan.participants}
                check(not failed & self.journaled, f"failed {failed & self.journaled} are placed")
                self._check_plan(plan)
                if plan.rolls_back:
                    self._returns[plan.generation] = plan
                    self.saves.rolled_back(plan, may_forget=self._disk.has_failed)
                self.plans[plan.generation] = plan
            case Failed():
                member = Member(value.failure.device, value.failure.incarnation)
                check(self._processes[member].dead, f"{member} is reported, but lives")
                self._failed.setdefault(member, change.revision)
            case NodeProgress():
                for report in value.reports:
                    if isinstance(report, CheckpointRefused):
                        self.saves.refused(report.tier, report.checkpoint)
                    # No leader reads what a node reports after the job's end.
                    if isinstance(report, Finalized) and not self._has_ended:
                        self.saves.reported(report.checkpoint)
            case Stop():
                self._has_ended = True
            case NodeReport():
                for answer in value.workers:
                    key = value.generation, answer.member
                    self._answered.setdefault(key, change.revision)
            case _:
                return

    def _changed(self, leader: Process, change: PlanChange) -> Plan:
        self._clock.check(
            change.base == max(self.plans),
            f"plan {change.generation} changes plan {change.base}, not the newest one",
        )
        plan = changed(self.plans[change.base], change)
        same = plan == self._intended[leader.name, plan.generation]
        self._clock.check(same, f"plan {change.generation} is not what the leader had")
        return plan

    # What a leader decides, knowing the store up to revision `seen`.

    def planned(self, leader: Process, plan: Plan, seen: int) -> None:
        """A leader is about to publish a plan."""
        self.avoidance.planned(leader.name, plan, seen)
        gone = {m for known in (self._failed, self._lost) for m, at in known.items() if at <= seen}
        self._intended[leader.name, plan.generation] = plan
        placed = {assignment.member for assignment in plan.participants}
        self._clock.check(not placed & gone, f"failed {_names(placed & gone)} are placed")

    def counts(self, leader: Process, committed: Mapping[Member, int]) -> None:
        """What the controller of a leader takes for committed, in the history that goes on."""
        if leader.name != self._leader:
            return
        since = newest_return(self.plans)
        steps = [step for generation, step in self._committed_in.items() if generation >= since]
        if since:
            steps.append(self.plans[since].resume_step - 1)
        newest, counted = max(steps, default=-1), max(committed.values(), default=-1)
        self._clock.check(counted <= newest, "step %d counts, but %d is the last", counted, newest)

    def led(self) -> None:
        """Another leader begins. Where the files cannot be read, it does not know which lines they
        lack."""
        if self._disk.trouble is not None:
            self._unread = max(self._committed_in.values(), default=-1)

    def commands(self, leader: Process, message: Order, seen: int) -> None:
        """A leader is about to give an order."""
        if leader.name != self._leader:
            # The store refuses what is ordered by one who lost the lead, and may know less.
            return
        match message:
            case Fence(member, FaultKind.SDC):
                self._wrong.add(member)
            case Fence():
                answered = self._answered.get((self._announced, message.member))
                self._clock.check(
                    answered is None or answered > seen,
                    f"{message.member} is fenced, but answered {self._announced}",
                )
            case Quiesce() if message.abort_all:
                for member in {member for _, member in self.plans[max(self.plans)].placement}:
                    worker = self._processes[member]
                    waits = worker.machine.awaits_plan or worker.groups.waits_since() is not None
                    self._clock.check(
                        waits or worker.hung or worker.dead or self._is_excused(worker),
                        f"everybody is said to wait, but {member} goes on",
                    )
            case Stop():
                self._stopped = {m for m, worker in self._processes.items() if not worker.dead}
            case _:
                return

    def noted(self, process: Process, note: JournalEntry) -> None:
        """A process writes to the journal. Who leads no more may not know it yet."""
        self.avoidance.noted(process.name, note)
        identity = note.identity
        if identity is not None and process.name == self._leader:
            self.journaled.add(identity)

    def step_written(self, step: int, generation: int, seconds: float) -> None:
        """A leader makes the line of a step, which took `seconds`."""
        self.took(f"step {step}", seconds)
        self._lines[step] = generation

    def fenced(self, worker: SimWorker) -> None:
        """An agent obeys the order to kill a worker."""
        in_vain = (
            self._clock.now < self.result_lost_until and worker.groups.waits_since() is not None
        )
        self._clock.check(
            worker.hung
            or worker.dead
            or in_vain
            or self._is_excused(worker)
            or self._clock.now < worker.waited_until + EXCUSE_SECONDS
            or worker.member in self._wrong,
            f"{worker.member} is fenced, but works",
        )

    def waits_no_more(self, worker: SimWorker, since: float) -> None:
        """By now a wait that nothing else would end, and that began before `since`, is over."""
        began = worker.groups.waits_since()
        self._clock.check(
            began is None or began > since or worker.dead or self._is_excused(worker),
            f"{worker.member} is left waiting",
        )

    def _check_plan(self, plan: Plan) -> None:
        check = self._clock.check
        check(
            self._is_batch(sum(plan.batch_split)),
            f"the batch {plan.batch_split} is not the global batch",
        )
        checked: list[object] = []
        for replica in plan.layout.replicas:
            if any(shards is replica.shards for shards in checked):
                continue
            checked.append(replica.shards)
            for axis in USUAL_AXES:
                owners = Counter(
                    atom
                    for slot in replica.active
                    for atoms in replica.shards.owned(axis, slot)
                    for atom in range(atoms.start, atoms.stop)
                )
                whole = self._shape.counts.of(axis)
                check(
                    len(owners) == whole and set(owners.values()) <= {1},
                    f"{axis} of replica {replica.replica}: {owners}",
                )
        kept_gradients = plan.kept_gradients if isinstance(plan, OwnLoopPlan) else None
        for each in kept_gradients.kept if kept_gradients else ():
            ep_group, then = plan.ep_group_of(each.replica), self.plans[each.generation]
            check(
                plan.ep_group_row(ep_group) == then.ep_group_row(ep_group)
                and all(
                    plan.kept_from(r.replica) == each.generation for r in plan.by_ep_group[ep_group]
                ),
                f"EP group {ep_group} keeps gradients that are not those of all its replicas",
            )
        since = newest_return(self.plans)
        if plan.rolls_back:
            answered = [m for generation, m in self._answered if generation == plan.generation]
            workers = [w for w in map(self._processes.__getitem__, answered) if not w.dead]
            whole = any(self._is_held(layout, workers) for layout in held_layouts(workers, since))
            check(not whole, f"{plan.generation} rolls back, but all is held: {plan.reason}")
            return
        for assignment in plan.participants:
            worker = self._processes[assignment.member]
            if worker.machine.layout_generation > since and not worker.dead:
                furthest = newest_decided_step(worker)
                check(
                    plan.resume_step > furthest,
                    f"{worker.member} holds step {furthest}, to resume at {plan.resume_step}",
                )


def _names(members: Iterable[Member]) -> str:
    return ", ".join(str(member) for member in sorted(members))
