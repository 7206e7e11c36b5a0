"""A simulated job whose user asks for updates while things fail.

Beyond what holds in any such job: the state that a plan loads was made by its command or an earlier
one, an update that cannot take a step is never applied, and the journal has one outcome of each.
"""

from __future__ import annotations

import json
from collections import Counter

from journals import OUTCOMES
from oracle import Oracle
from sim_process import Process, Task
from sim_ranks import SimRank, SimWorker
from store_port import JOB
from world import World

from everstep.elastic.planning.shape.command_shape import command_shape
from everstep.elastic.protocol.keys import key_of
from everstep.elastic.protocol.updates import (
    TRIAL_STEPS,
    CheckUpdate,
    Update,
    UpdateChecked,
    UpdateRequested,
)

KINDS = ("good", "good", "good", "unreadable", "raises 0", "raises 1", "raises 2")
"""What an update's id begins with. The number is the step of its trial in which it raises."""


class UpdateWorld(World):
    def __init__(self, seed):
        super().__init__(seed)
        self.outcomes = Counter()
        user = Process(self.clock, "user")
        Task(user, self._ask(user)).start()

    def _ask(self, user):
        for number in range(4):
            yield user.sleep(12.0 * self._rng.random())
            request = UpdateRequested(f"{self._rng.choice(KINDS)} #{number}")
            self.clock.log("update %s is asked for", request.id)
            self.oracle.avoidance.is_calm = False
            yield self.store.put(user, key_of(JOB, request), request)

    def new_oracle(self):
        return UpdateOracle(self)

    def new_worker(self, *args):
        return CheckingWorker(self, *args)

    def new_rank(self, worker, plan, place):
        return (TryingRank if plan.megatron.trial else SimRank)(worker, plan, place)


class CheckingWorker(SimWorker):
    def receive(self, message):
        if not isinstance(message, CheckUpdate):
            super().receive(message)
        elif message.member == self.member:
            id = message.request.id
            checked = UpdateChecked(id, Update(id, "{}", command_shape(self.world.shape)), ("lr",))
            if id.startswith("unreadable"):
                checked = UpdateChecked(id, problem="SyntaxError")
            self.process.after(self.world.clock.delay(1.0), self.link.send, checked)


class TryingRank(SimRank):
    """It commits nothing before its last step on trial, unless it is asked to pause."""

    _is_pausing = False

    def _commit_now(self):
        self._is_pausing = True
        yield from super()._commit_now()

    def _take_snapshot(self):
        if self._is_pausing or self.state.step >= self.plan.resume_step - 1 + TRIAL_STEPS:
            super()._take_snapshot()

    def _compute(self, step):
        yield from super()._compute(step)
        raises = self.plan.megatron.trial.id.startswith(f"raises {step - self.plan.resume_step}")
        # A checkpoint ends the trial, and the error would be one of the job.
        if raises and self.number == self.size - 1 and self._saved < 0:
            self.raises(step, "KeyError: it is the update's fault")


class UpdateOracle(Oracle):
    def _check_plan(self, plan):
        super()._check_plan(plan)
        earlier = [each for number, each in self.plans.items() if number < plan.generation]
        if not earlier:
            return
        before, update = earlier[-1], plan.megatron.update
        check, tried = self._clock.check, before.megatron.trial
        if tried is None:
            check(update == before.megatron.update, "the command changes to %s", update)
        elif plan.resume_step > before.resume_step:
            check(update == tried, "the state has steps of %s, and the command has not", tried.id)
        else:
            check(update in (tried, before.megatron.update), "the command is %s", update)
        check(not (update and update.id.startswith("raises 0")), "%s is applied", update)
        trials = [each.megatron.trial for each in earlier if each.megatron.trial]
        check(plan.megatron.trial not in trials, "%s is tried twice", plan.megatron.trial)

    def reads(self, run_dir, finished):
        super().reads(run_dir, finished)
        if finished.outcome == "failed" or self._disk.has_failed:
            return
        entries = [*map(json.loads, (run_dir / "journal.jsonl").read_text().splitlines())]
        told = {(each["id"], each["event"]) for each in entries if each["event"] in OUTCOMES}
        self._clock.check(len(dict(told)) == len(told), "an update has two outcomes: %s", told)
        self._world.outcomes.update(event for _, event in told)
        for plan in self.plans.values():
            if (update := plan.megatron.update) is not None:
                self._clock.check((update.id, "update_applied") in told, "%s is untold", update.id)
        errors = [each["error"] for each in entries if each["event"] == "script_error"]
        is_blamed = any("update's fault" in error for error in errors)
        self._clock.check(not is_blamed, "an update's error counts as the job's")
