"""A simulated job on everstep's own loop whose user adds training stages while things fail.

Beyond what holds in any such job: all gradients of a step are of one stage, no plan changes the
stage of a step that it does not take again, and the journal has one outcome of each update.
"""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace
from random import Random

from journals import OUTCOMES
from oracle import Oracle
from sim_process import Process, Task
from sim_worker import SimWorker
from store_port import JOB
from world import World

from everstep.elastic.protocol.keys import key_of
from everstep.elastic.protocol.updates import CheckUpdate, Update, UpdateChecked, UpdateRequested
from everstep.trainer.own_loop.controller.stage_updates import Staging


def stages_in(update):
    return json.loads(update.settings)["stages"] if update else []


def restaged(order, checked=None):
    """The settings list the first step and the id of each stage."""
    id, earlier = order.request.id, stages_in(order.current)
    stages = [*(each for each in earlier if each[0] < order.step), [order.step, id]]
    return UpdateChecked(id, Update(id, json.dumps({"stages": stages})), ("lr",))


def stage_of(plan, step):
    return [None, *(id for first, id in stages_in(plan.trial or plan.update) if first <= step)][-1]


class StageWorld(World):
    staging = Staging(restaged)

    def __init__(self, seed):
        super().__init__(seed)
        self.outcomes, self._rng = Counter(), Random(f"{seed} updates")
        user = Process(self.clock, "user")
        Task(user, self._ask(user)).start()

    def draw_shape(self):
        shape = super().draw_shape()
        return replace(shape, steps=shape.steps + 6)

    def _ask(self, user):
        for number in range(5):
            yield user.sleep(8.0 * self._rng.random())
            request = UpdateRequested(f"{self._rng.choice(('good',) * 4 + ('bad',))} #{number}")
            self.clock.log("update %s is asked for", request.id)
            self.oracle.avoidance.is_calm = False
            yield self.store.put(user, key_of(JOB, request), request)

    def new_oracle(self):
        oracle = StageOracle(self.clock, self.disk, self.shape, self.location, self.checkpoints)
        oracle.world = self
        return oracle

    def new_worker(self, *args):
        return StagedWorker(self, *args)


class StagedWorker(SimWorker):
    _computed_in = None

    def receive(self, message):
        if not isinstance(message, CheckUpdate):
            super().receive(message)
        elif message.member == self.member:
            id = message.request.id
            checked = UpdateChecked(id, problem="no data") if "bad" in id else restaged(message)
            self.process.after(self.clock.delay(0.5), self.link.send, checked)

    def _run(self, plan, place, step, inside, again):
        before, self._computed_in = self._computed_in, stage_of(plan, step)
        if step == plan.resume_step and plan.kept_from(place.replica):
            self.clock.check(before == self._computed_in, "step %d mixes two stages", step)
        return (yield from super()._run(plan, place, step, inside, again))


class StageOracle(Oracle):
    def _check_plan(self, plan):
        super()._check_plan(plan)
        earlier = [each for number, each in self.plans.items() if number < plan.generation]
        for step in range(plan.resume_step) if earlier else ():
            is_same = stage_of(plan, step) == stage_of(earlier[-1], step)
            self._clock.check(is_same, "plan %d changes step %d", plan.generation, step)
        trials = [each.trial.id for each in (*earlier, plan) if each.trial]
        self._clock.check(len({*trials}) == len(trials), "an update is tried twice: %s", trials)
        self._clock.check(not any("bad" in id for id in trials), "a refused update is tried")

    def reads(self, run_dir, finished):
        super().reads(run_dir, finished)
        if finished.outcome == "failed" or self._disk.has_failed:
            return
        entries = [*map(json.loads, (run_dir / "journal.jsonl").read_text().splitlines())]
        told = {(each["id"], each["event"]) for each in entries if each["event"] in OUTCOMES}
        self._clock.check(len(dict(told)) == len(told), "an update has two outcomes: %s", told)
        self.world.outcomes.update(event for _, event in told)
        applied = {id for id, event in told if event == "update_applied"}
        kept = {plan.update.id for plan in self.plans.values() if plan.update}
        last = self.plans[max(self.plans)].trial if self.plans else None
        if last and finished.outcome == "completed":
            kept.add(last.id)
        differ = (kept ^ applied) - ({last.id} if last and last.id in applied else set())
        self._clock.check(not differ, "plans and journal disagree on %s", differ)
