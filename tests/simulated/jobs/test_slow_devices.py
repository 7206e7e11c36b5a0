"""Longer jobs in which devices become slow, and some of them recover.

Every second seed also has its usual faults.
"""

import os
from dataclasses import replace
from random import Random

import pytest
import world as worlds

from everstep.elastic.planning.job_shape import SplitBatchBy
from everstep.elastic.run_files.lines import read_lines

SEEDS, STEPS = int(os.environ.get("EVERSTEP_SIM_SEEDS", "400")) // 40, 90


class SlowWorld(worlds.World):
    def __init__(self, seed):
        super().__init__(seed)
        self.rng = rng = Random(f"{seed} slow")
        slow = rng.sample(self.devices, 1 + (len(self.devices) > 7))
        self.slow = {device: (rng.choice((1.3, 2, 5)), rng.choice((55, STEPS))) for device in slow}
        if seed % 2:
            self.injector._faults.clear()

    def own_seconds(self, worker, step):
        # A job that commits steps is not stuck.
        self.injector.last_fault_at = max(self.injector.last_fault_at, self.clock.now)
        plan, replica = worker.machine.plan, worker.machine.coordinate.replica
        factor, until = self.slow.get(worker.member.device, (1, 0))
        work = dict(zip(plan.rows, plan.batch_split, strict=True)).get(replica, 1)
        work /= len(plan.rows.get(replica, "1"))
        return work * factor ** (25 <= step < until) * self.rng.lognormvariate(0, 0.02)

    def _play(self):
        ended = super()._play()
        self.journal = [entry for _, entry in read_lines(self.run_dir / "journal.jsonl", dict)]
        return ended


@pytest.mark.parametrize("seconds", [None, 3.0])
def test_only_the_slow_are_named_no_replica_starves_and_nothing_flaps(monkeypatch, seconds):
    draw = worlds._shape

    def longer(clock):
        shape = draw(clock)
        return replace(shape, steps=STEPS, global_batch_size=24 - 24 % shape.replicas)

    monkeypatch.setattr(worlds, "_shape", longer)
    limits = worlds.World.limits.model_copy(update={"straggler_seconds": seconds})
    monkeypatch.setattr(worlds.World, "limits", limits)
    remedies = []
    for seed in range(SEEDS):
        (world := SlowWorld(seed)).run()
        named = {each["device"] for each in world.journal if each["event"] == "straggler"}
        assert named <= set(map(str, world.slow)), seed
        own = [
            e["reason"]
            for e in world.journal
            if e["event"] == "quiesce" and "faster" in e["reason"]
        ]
        # For each: less work, its place, and both once more when it was tried again.
        assert len(own) <= (5 if seconds else 2) * len(world.slow), (seed, own)
        plans = list(world.oracle.plans.values())
        assert all(min(plan.batch_split) >= 1 for plan in plans), seed
        if seed % 2 and not seconds and len(plans[-1].placement) == world.shape.workers:
            # Of two, each may be the only peer of the other.
            assert bool(named) == any(m.device in world.slow for m in plans[-1].members), seed
            if own and all(until < STEPS for _, until in world.slow.values()):
                assert len(set(plans[-1].batch_split)) == 1, f"{seed}: work comes back with speed"
        assert seconds or not own or world.shape.split_batch_by is SplitBatchBy.SPEED
        remedies += own
    assert any(("without" if seconds else "rebalanced batch") in each for each in remedies)
