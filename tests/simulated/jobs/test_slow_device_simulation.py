"""Longer jobs in which GPUs become slow, and some of them recover.

Every second seed also has its usual faults.
"""

import os
from dataclasses import replace
from random import Random

import pytest
from clock import Clock
from msgspec import structs
from sim_ranks import SimRank
from world import World

from everstep.elastic.run_files.lines import read_lines

CHOSEN = os.environ.get("EVERSTEP_SIM_SEED")
SEEDS = [int(CHOSEN)] if CHOSEN else range(int(os.environ.get("EVERSTEP_SIM_SEEDS", "400")) // 40)
STEPS, SLOW_FROM, RECOVERED = 90, 15, 40


class MeasuredRank(SimRank):
    def _step(self, step):
        yield from super()._step(step)
        seconds = self._world.own_seconds(self.member.device, step)
        self._unreported[-1] = structs.replace(self._unreported[-1], own_seconds=seconds)


class SlowWorld(World):
    """`slow` has the factor of each slow GPU, and the step in which it has recovered."""

    def __init__(self, seed):
        super().__init__(seed)
        self.rng = rng = Random(f"{seed} slow")
        slow = rng.sample(self.devices, 1 + (len(self.devices) > 7))
        self.slow = {it: (rng.choice((1.3, 2, 5)), rng.choice((RECOVERED, STEPS))) for it in slow}
        self.is_calm = seed % 2 == 1
        if self.is_calm:
            self.injector._faults, self.script.trouble, self.script.step = [], "", 1

    def new_clock(self, seed):
        return Clock(seed, "test_slow_device_simulation.py")

    def draw_shape(self):
        return replace(super().draw_shape(), steps=STEPS)

    def new_rank(self, *args):
        return MeasuredRank(*args)

    def own_seconds(self, device, step):
        # A job that trains is not stuck.
        self.injector.last_fault_at = max(self.injector.last_fault_at, self.clock.now)
        factor, until = self.slow.get(device, (1, 0))
        return 0.1 * factor ** (SLOW_FROM <= step < until) * self.rng.lognormvariate(0, 0.02)

    def _play(self):
        ended = super()._play()
        self.journal = [entry for _, entry in read_lines(self.run_dir / "journal.jsonl", dict)]
        return ended


@pytest.mark.parametrize("seconds", [None, 1.0])
def test_only_slow_gpus_are_named_or_left_out_and_nothing_flaps_for_all_seeds(monkeypatch, seconds):
    limits = World.limits.model_copy(update={"straggler_seconds": seconds})
    monkeypatch.setattr(World, "limits", limits)
    left_out = 0
    for seed in SEEDS:
        (world := SlowWorld(seed)).run()
        named = {each["device"] for each in world.journal if each["event"] == "straggler"}
        assert named <= set(map(str, world.slow)), seed
        pauses = [each["reason"] for each in world.journal if each["event"] == "quiesce"]
        own = [reason for reason in pauses if "faster without" in reason]
        # A GPU rests twice as long each time, whoever leads.
        assert len(own) <= (3 * len(world.slow) if seconds else 0), (seed, own)
        left_out += len(own)
        if world.is_calm:
            first, *_, last = 2 * [*world.oracle.plans.values()]
            assert bool(named) == any(m.device in world.slow for m in first.members), seed
            has_recovered = all(until < STEPS for _, until in world.slow.values())
            assert len(last.members) == len(first.members) or not has_recovered, seed
    assert left_out or not seconds or len(SEEDS) < 10
