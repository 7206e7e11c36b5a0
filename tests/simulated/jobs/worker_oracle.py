"""Checks the votes, commits and layout changes of each simulated worker."""

from __future__ import annotations

import pieces
from oracle_state import OracleState
from sim_worker import SimWorker

from everstep.elastic.protocol.plan import Plan
from everstep.trainer.own_loop.planning.session import StepPoint


class WorkerOracle(OracleState):
    def prepared(self, worker: SimWorker) -> None:
        """A worker holds its reduced gradients."""
        key = worker.machine.generation, worker.machine.session.step
        self._prepared.setdefault(key, {})[worker.member] = tuple(worker.gradient.samples)
        plan, step = worker.machine.plan, key[1]
        if plan.generation == max(self._ends.setdefault(step, {plan.generation: 0}) | {key[0]: 0}):
            self.sizes[step] = plan.size_of(step)
        first = plan.first_of(step)
        first = step * self._shape.global_batch_size if first is None else first
        before = self._ends[step - 1]
        ended = before[max(each for each in before if each <= plan.generation)]
        self._clock.check(first == ended, "step %d begins with %d, not %d", step, first, ended)
        self._ends[step][plan.generation] = first + plan.size_of(step)

    def votes(self, worker: SimWorker) -> None:
        """A worker holds the vote of its step, and is about to commit."""
        plan, step, check = worker.machine.plan, worker.machine.session.step, self._clock.check
        assert plan is not None
        member, generation = worker.member, plan.generation
        prepared = self._prepared[generation, step]
        check(
            len(prepared) == len(plan.placement),
            "%s commits step %d of generation %d, for which only %s are prepared",
            *(member, step, generation, list(prepared)),
        )
        if (generation, step) not in self._whole:
            self._check_batch(plan, step)
            self._whole.add((generation, step))
        check(
            worker.answered <= generation,
            "%s commits in generation %d, but answered %d",
            *(member, generation, worker.answered),
        )
        for newer in range(generation + 1, max(self.plans) + 1):
            check(
                newer not in self.plans or step <= self.plans[newer].resume_step,
                "%s commits step %d in generation %d, but generation %d resumed before",
                *(member, step, generation, newer),
            )

    def _check_batch(self, plan: Plan, step: int) -> None:
        """The workers of a replica have the same samples, and the replicas the batch together."""
        prepared = self._prepared[plan.generation, step]
        batch: list[int] = []
        for replica, row in plan.rows.items():
            samples = {prepared[member] for _, member in row}
            self._clock.check(
                len(samples) == 1,
                "step %d: the slots of replica %d computed %s",
                *(step, replica, samples),
            )
            batch += next(iter(samples))
        self._clock.check(
            sorted(batch) == list(range(plan.size_of(step))) and self._is_batch(len(batch)),
            "step %d was computed from the samples %s",
            *(step, sorted(batch)),
        )

    def committed(self, worker: SimWorker) -> None:
        """A worker committed: it is the next step of this process, and its values are right."""
        before = self._committed.get(worker.member, -1)
        after = worker.machine.session.committed
        check = self._clock.check
        check(after > before, "%s went from step %d to %d", worker.member, before, after)
        check(worker.machine.session.point is StepPoint.IDLE, "%s is in a step", worker.member)
        self._committed[worker.member] = after
        self._furthest = max(self._furthest, after)
        self._committed_in[worker.machine.generation] = after
        self.saves.committed()
        self._check_reference(worker)

    def switched(self, worker: SimWorker, plan: Plan) -> None:
        """A worker changed its layout: it holds what it owns, with the right values."""
        owned = set(pieces.owned(self._shape, plan, worker.slot))
        wrong = worker.values.keys() ^ owned
        self._clock.check(not wrong, "%s holds %s too much or too little", worker.member, wrong)
        committed = self._committed[worker.member] = worker.machine.session.committed
        self._clock.check(
            not plan.rolls_back or committed == plan.resume_step - 1,
            "%s resumes after step %d, restored for step %d",
            *(worker.member, committed, plan.resume_step),
        )
        self.saves.disturbed()
        self._check_reference(worker)

    def _check_reference(self, worker: SimWorker) -> None:
        done = worker.machine.session.committed + 1
        expected, stage = self.reference(done), worker.held_at.stage
        wrong = [p for p, value in worker.values.items() if expected[stage, p] != value]
        self._clock.check(
            not wrong,
            "%s after step %d: %s differ from the reference",
            worker.member,
            done - 1,
            wrong,
        )
