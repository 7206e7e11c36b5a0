"""Longer jobs whose guests are slower than estimated, or whose full replicas slow down.

The full replicas slow down when a GPU is lost. Half of the seeds also have their usual faults.
"""

import os
from dataclasses import replace

from guest_world import GuestWorld
from msgspec import structs
from sim_guests import WholeRank

from everstep.elastic.controller.changes import guest_calibration
from everstep.elastic.planning.costs.step import plan_step, running_step
from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.run_files.lines import read_lines

SEEDS, STEPS, LOSS = int(os.environ.get("EVERSTEP_SIM_SEEDS", "200")) * 3 // 50, 60, 12
SLOWNESS = ((1.0, 1.0), (1.4, 1.0), (1.0, 1.4), (4.0, 1.0), (2.0, 1.2), (30.0, 1.0))
"""So many times their estimate take the guests, and the whole replicas after the loss."""


class TimedRank(WholeRank):
    def _step(self, step):
        yield from super()._step(step)
        world, done = self._world, self._unreported.pop()
        # A job that commits steps is not stuck.
        world.injector.last_fault_at = max(world.injector.last_fault_at, world.clock.now)
        seconds = world.seconds(self.plan, step) * world.clock.rng.lognormvariate(0, 0.01)
        step_metrics = structs.replace(done.step_metrics, samples=world.shape.global_batch_size)
        self._unreported.append(
            structs.replace(done, compute_seconds=seconds, step_metrics=step_metrics)
        )


class PacedWorld(GuestWorld):
    grids = ((2, 1, 2, 1, 1), (3, 1, 2, 1, 1), (1, 1, 4, 2, 1))

    def __init__(self, seed):
        super().__init__(seed)
        self.guests, self.whole = SLOWNESS[seed % len(SLOWNESS)]
        self.is_calm = seed // len(SLOWNESS) % 2 == 0
        self.flaw, self.only_guests_fail = "", False
        self.script.trouble, self.script.is_hopeless = "", False
        self.injector._first_loss = LOSS
        if self.is_calm:
            self.injector._faults, self.injector._mishaps = [], []
            self.script.is_wrong_under = lambda _plan: False

    def draw_shape(self):
        shape = super().draw_shape()
        rules = replace(shape.megatron, guests=GuestRules(tuple(range(1, shape.tensor + 1))))
        return replace(
            shape, megatron=rules, steps=STEPS, global_batch_size=48, batch_tolerance=0.0
        )

    def draw_devices(self):
        return super().draw_devices()[: self.shape.workers]

    def new_rank(self, worker, plan, place):
        if plan.guest_of(place.replica):
            return super().new_rank(worker, plan, place)
        return TimedRank(worker, plan, place)

    def kill(self, worker, returns=("at once", "later")):
        super().kill(worker, ("never",) if "never" in returns else returns)

    def seconds(self, plan, step=STEPS):
        estimate, whole = running_step(self.shape, plan), self.whole if step > LOSS else 1.0
        return max(
            [whole * estimate.whole.time, *(self.guests * it.time for it in estimate.guests)]
        )

    def _play(self):
        ended = super()._play()
        self.journal = [entry for _, entry in read_lines(self.run_dir / "journal.jsonl", dict)]
        return ended


def test_a_job_settles_on_a_plan_that_is_no_slower_than_without_guests(monkeypatch):
    for name, value in {"COLD_STEPS": 1, "MEASURED_STEPS": 5, "MEASURED_SECONDS": 1.0}.items():
        monkeypatch.setattr(guest_calibration, name, value)
    corrected = 0
    for seed in range(SEEDS):
        ended = (world := PacedWorld(seed)).run()
        pauses = [each["reason"] for each in world.journal if each["event"] == "quiesce"]
        own = sum("another plan gains" in each for each in pauses)
        corrected += own
        # Slow guests cost a correction, and slow whole replicas one and its withdrawal. Only
        # another failure or another leader can repeat that.
        most = (world.guests > 1) + 2 * (world.whole > 1)
        assert own <= most * (len(pauses) - own + ended.leaders - 1), (seed, pauses)
        if not world.is_calm:
            continue
        first, *_, last = 2 * [plan for plan in world.oracle.plans.values() if plan.generation > 1]
        dropped = world.whole * plan_step(world.shape, len(last.full_tp_replicas)).whole.time
        assert first.guests, seed
        assert world.seconds(last) <= min(world.seconds(first), dropped * 1.05), seed
        assert world.guests > 1 or last.guests == first.guests, seed
    assert corrected >= SEEDS // 3
