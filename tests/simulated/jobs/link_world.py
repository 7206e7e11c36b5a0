"""Simulated jobs with default deadlines, in which one node's link is bad while its agent answers.

On top of the world's own invariants: **the job finishes in its first start, soon trains without
that node, and keeps no healthy node banned.** Leaders die meanwhile, and in some jobs the whole
network is away for a while.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random
from unittest.mock import patch

from in_place_world import InPlaceOutageWorld
from outage_faults import OutageInjector
from outage_run import OutageRun
from outage_world import PacedRank
from patience_world import MustFinish

from everstep.elastic.protocol.journal.failures import BansEntry
from everstep.health.events import DeviceId

SYMPTOMS = "hangs", "own end", "far end", "both ends"
FAULTS = "broken", "broken", "slow", "only under load", "recurring"
"""The pair test sees only the first three."""
PERIOD = 3
"""The steps after which a recurring fault strikes again."""


class LeaderKills(OutageInjector):
    def begin(self):
        world = self._world
        world.script.trouble, world.script.step = "", 1
        world.oracle.avoidance.is_calm = False

    def link_fails(self):
        self._lasts(0.0)
        if self._rng.random() < 0.2:
            self._clock.after(90 * self._rng.random() ** 2, self._kill_leader)


class LinkedRank(PacedRank):
    def _compute(self, step):
        yield from super()._compute(step)
        world = self._world
        ring = [*dict.fromkeys(member.device.node for _, member in self.plan.placement)]
        if world.is_network_down(step):
            raise ConnectionError("ncclRemoteError")
        if not world.link_fails(self.plan, ring, step):
            return
        own = self.member.device.node == world.bad
        far = self.member.device.node == ring[ring.index(world.bad) - 1]
        if world.symptom == "hangs" and own:
            yield from self._meet("a message that never arrives")
        if {"own end": own, "far end": far, "both ends": own or far}.get(world.symptom):
            raise ConnectionError("ncclRemoteError")


class LinkWorld(MustFinish, InPlaceOutageWorld):
    """`failed` has the plans that the link of the node `bad` has ended."""

    mishap_rate = 0.0

    def __init__(self, run, *, is_calm):
        seed = run.clock.seed
        rng = Random(f"{seed} links")
        self.symptom = SYMPTOMS[seed % len(SYMPTOMS)]
        self.fault = FAULTS[seed % len(FAULTS)]
        self.nodes = rng.choice((3, 4, 5, 8))
        self.spares = rng.choice((0, 1))
        self.grids = ((rng.choice((1, 1, 1, 2)), 1, self.nodes, 1, 1),)
        self.bad = rng.randrange(self.nodes)
        self.failed = set()
        self._first_step = rng.randint(2, 4)
        self._outage_seconds = rng.choice((0, 0, 0, 60)) if self.fault == "broken" else 0
        self._outage_ends = None
        super().__init__(run, is_calm=is_calm)
        self.pace = 2.0

    def draw_shape(self):
        shape = replace(super().draw_shape(), steps=30 if self.fault == "recurring" else 7)
        return shape if self.spares else shape.with_megatron(fewest_replicas=1)

    def draw_devices(self):
        nodes = range(self.nodes + self.spares)
        return tuple(DeviceId(node, gpu) for node in nodes for gpu in range(self.shape.tensor))

    def new_injector(self, *, sets_clocks):
        return LeaderKills(self)

    def new_rank(self, *args):
        return LinkedRank(*args)

    def is_network_down(self, step):
        if self._outage_ends is None and step >= self._first_step:
            self._outage_ends = self.clock.now + self._outage_seconds
        return self._outage_ends is not None and self.clock.now < self._outage_ends

    def link_fails(self, plan, ring, step):
        if self.bad not in ring or len(ring) == 1 or step < self._first_step:
            return False
        if self.fault == "recurring" and step - plan.resume_step < PERIOD:
            return False
        if plan.generation not in self.failed:
            self.failed.add(plan.generation)
            self.injector.link_fails()
        # Two more tell that the test passes, and then each node may have its turn.
        limit = 3 if self.fault in ("broken", "slow") else 2 * self.nodes + 3
        self.clock.check(len(self.failed) <= limit, "node%d fails too many plans", self.bad)
        return True

    def all_reduce(self, order):
        has_bad = any(member.device.node == self.bad for member in order.pairs[0].members)
        if self.is_network_down(0):
            return 1.0, "ncclRemoteError"
        if has_bad and self.fault == "broken":
            return (
                (order.seconds, "timeout") if self.symptom == "hangs" else (1.0, "ncclRemoteError")
            )
        return (10.0 if has_bad and self.fault == "slow" else 1.0), ""

    def finish(self, finish, seen):
        super().finish(finish, seen)
        logged = [it for _, _, values in self.clock.lines for it in values]
        changes = [entry.bans for entry in logged if isinstance(entry, BansEntry)]
        self.clock.check(bool(self.failed or changes), "the link made no difference")
        for bans in changes:
            for ban in bans:
                healthy = {DeviceId.parse(name).node for name in ban.devices} - {self.bad}
                may_guess = ban.is_guess and self.fault not in ("broken", "slow")
                self.clock.check(not healthy or may_guess, "%s are banned: %s", healthy, ban.reason)
            self.clock.check(sum(ban.is_guess for ban in bans) <= 1, "a useless ban stays")


def play(seed):
    """Play the job of a seed."""
    run = OutageRun(seed, "test_link_simulation.py", may_be_impatient=False)
    with patch("outage_run.OutageWorld", LinkWorld):
        run.run()
