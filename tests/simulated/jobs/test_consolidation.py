"""Pipelines with one TP group per node lose devices permanently, and consolidate the failures.

In half of the jobs somebody else is lost while that happens, half have their usual faults too, and
half let steps leave samples to the next one.
"""

import os
from collections import Counter
from dataclasses import replace
from random import Random

import world as worlds

from everstep.elastic.planning.job_shape import PlacementRules
from everstep.elastic.protocol.messages import Quiesce
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import AtomCounts

SEEDS = int(os.environ.get("EVERSTEP_SIM_SEEDS", "200")) // 10


class DamagedWorld(worlds.World):
    def __init__(self, seed):
        self.rng = Random(f"{seed} damage")
        super().__init__(seed)
        self.announced = 0
        self.faults_in_the_midst, self.is_calm = seed // 2 % 2, seed // 4 % 2
        if self.is_calm:
            self.injector._faults.clear()
        replicas = self.rng.sample(range(self.shape.replicas), self.rng.randint(2, 3))
        self.losses = {
            (replica, turn % self.shape.stages, self.rng.randrange(self.shape.tensor)): 1 + 2 * turn
            for turn, replica in enumerate(replicas)
        }

    def draw_shape(self):
        tensor, stages, replicas = self.rng.choice(((2, 2, 3), (2, 3, 3), (3, 2, 3)))
        shape, copies = worlds._shape(self.clock), self.rng.choice((0, 2))
        if copies:
            # Gathering can then make enough replicas whole for two optimizer shards.
            tensor, replicas = 2, 5
        return replace(
            shape,
            tensor=tensor,
            stages=stages,
            replicas=replicas,
            sizes=shape.sizes[:1] * stages,
            counts=AtomCounts(6, 7, 6),
            global_batch_size=8 * replicas,
            steps=24,
            rules=PlacementRules(tensor_across_nodes=False),
            optimizer_copies=copies,
            batch_tolerance=0.2 * (self.clock.seed % 2),
        )

    def draw_devices(self):
        return tuple(DeviceId(*divmod(n, self.shape.tensor)) for n in range(self.shape.workers))

    def reached(self, worker, point):
        super().reached(worker, point)
        # A job that commits steps is not stuck.
        if point == "committed":
            self.injector.last_fault_at = max(self.injector.last_fault_at, self.clock.now)
        if worker.machine.session.step == self.losses.get(worker.machine.coordinate):
            del self.losses[worker.machine.coordinate]
            self.clock.after(0.01, self._lose, worker, ("never",))

    def _observe(self, process, change, before):
        super()._observe(process, change, before)
        if isinstance(change.value, Quiesce) and "consolidated" in change.value.reason:
            self.announced += change.value != before
            if self.faults_in_the_midst and self.announced == 1:
                victim = self.rng.choice(self.workers())
                self.clock.after(5 * self.rng.random(), self._lose, victim, ("at once", "never"))

    def _lose(self, worker, returns):
        self.oracle.avoidance.is_calm = False
        self.kill(worker, returns)


def test_damage_is_gathered_whatever_fails_and_nothing_flaps():
    seen = Counter()
    for seed in range(SEEDS):
        ended = (world := DamagedWorld(seed)).run()
        plans = world.oracle.plans
        gathering = [plan for plan in plans.values() if "consolidated" in plan.reason]
        for plan in gathering:
            before = plans[plan.source_generation]
            assert all(len(plan.rows[r]) >= len(row) for r, row in before.rows.items()), seed
            assert len(plan.placement) > len(before.placement), seed
        if world.is_calm and not world.faults_in_the_midst:
            assert world.announced == len(gathering) <= 2, seed
        seen["gathered"] += bool(gathering)
        seen["interrupted"] += world.announced > len(gathering) or any(
            later.generation > plan.generation and later.resume_step == plan.resume_step
            for plan in gathering
            for later in plans.values()
        )
        seen["recut"] += any(plan.recuts for plan in gathering)
        seen["lagged"] += any(plan.first_sample is not None for plan in plans.values())
        seen[ended.outcome] += 1
    print(seen)
    assert min(seen["gathered"], seen["completed"]) > SEEDS / 4, seen
    assert seen["interrupted"] and seen["lagged"] and seen["recut"], seen
