"""Simulated jobs that meet only trouble which they must outlast.

On top of each world's own invariants: **if the faults stop within the job's patience, and enough
GPUs are healthy, the job finishes**, in its first start. Storage and links fail and flap, ranks are
killed, leaders die, the store falls silent and the controller raises. In some jobs, a GPU or a node
that the job can do without stays bad for good.
"""

from __future__ import annotations

import signal
from collections import Counter
from random import Random
from unittest.mock import patch

from clock import Clock
from guest_world import GuestWorld
from in_place_world import InPlaceGuestWorld, InPlaceOutageWorld, InPlaceWorld
from outage_faults import OutageInjector
from outage_run import OutageRun
from sim_ranks import Stopped
from sim_save import Outage
from world import World

TEST = "test_patience_simulation.py"
OF_STORAGE = ("raises", "raises", "raises on rank 0", "has a bus error", "hangs")
OF_LINKS = ("disconnects", "disconnects", "hangs")


class Weather(OutageInjector):
    """One spell of faults, which begins in a random step and lasts up to the job's patience."""

    def __init__(self, world):
        super().__init__(world)
        self._until = 0.0
        self._outages = []
        """The begin, the end and the symptoms of each time in which something is down."""
        self._bad, self._defect = set(), ""
        self._exceptions = 0

    def begin(self):
        world, rng = self._world, self._rng
        # The script has no trouble of its own.
        world.script.trouble, world.script.step, world.script.runs = "", 1, self._runs
        self._due.append(("voted", rng.randint(1, 4 * world.shape.workers), self._spell))

    def guests_start(self):
        pass

    def _spell(self):
        world, rng, clock = self._world, self._rng, self._clock
        world.oracle.avoidance.is_calm = False
        seconds = world.checkpoints.timeout_seconds * rng.choice(world.spells)
        if self._harm_for_good():
            # It takes a few attempts after an outage to tell what is left of it.
            seconds = min(seconds, world.checkpoints.timeout_seconds / 4)
        self._until = clock.now + self._lasts(seconds)
        clock.log("faults come until %.1f", self._until)
        self._exceptions = rng.randint(0, world.limits.max_restarts)
        for _ in range(rng.choice((0, 1, 1, 1, 2))):
            self._schedule(rng.choice((OF_STORAGE, OF_LINKS)), flaps=rng.random() < 0.5)
        blows = self._kill_leader, self._break_controllers, self._kill_worker, self._silence_store
        for blow in rng.choices(blows, (3, 3, 1, 1), k=rng.randint(0, 5)):
            clock.after(seconds * rng.random() ** 2, blow)

    def _seconds(self):
        left = max(0.1, self._until - self._clock.now)
        return min(left, 20.0) * (0.1 + 0.9 * self._rng.random())

    def _schedule(self, symptoms, *, flaps):
        rng, begin = self._rng, self._clock.now
        mixed = symptoms if rng.random() < 0.3 else (rng.choice(symptoms),)
        period = (self._until - begin) / rng.randint(2, 12)
        if symptoms is OF_STORAGE and hasattr(self._world.save, "fail") and rng.random() < 0.5:
            self._world.save.fail(rng.choice(list(Outage)), self._until - begin)
        while begin < self._until:
            end = min(self._until, begin + period * rng.random()) if flaps else self._until
            self._outages.append((begin, end, mixed))
            begin = end + period * rng.random()

    def _harm_for_good(self):
        """Spoil a GPU or a node in some jobs that can train without that whole node."""
        world, rng, shape = self._world, self._rng, self._world.shape
        gpu = rng.choice(world.devices)
        others = Counter(it.node for it in world.devices if it.node != gpu.node)
        groups = sum(count // shape.tensor for count in others.values())
        if groups < shape.megatron.fewest_replicas * shape.stages or rng.random() < 0.5:
            return False
        self._defect = rng.choice(("raises", "segfaults", "dies", "dies"))
        is_mount = self._defect == "raises"
        self._bad = {it for it in world.devices if it.node == gpu.node} if is_mount else {gpu}
        return True

    def _break_controllers(self):
        seconds = self._seconds()
        self._clock.log("controllers raise for %.1f s", seconds)
        self._world.disturb(2 * seconds + 5.0)
        for host in self._world.candidates:
            host.raises_until = self._clock.now + seconds

    @property
    def is_network_down(self):
        now = self._clock.now
        return any(begin <= now < end and "disconnects" in it for begin, end, it in self._outages)

    def _runs(self, rank, step, *, only_saves=False):
        """Make a rank show what is wrong at the moment."""
        rng, now = self._rng, self._clock.now
        for begin, end, symptoms in self._outages:
            if begin <= now < end:
                self._show(rng.choice(symptoms), rank, step)
        if rank.member.device in self._bad:
            self._lasts(0.0)
            self._show(self._defect, rank, step)
        if self._exceptions and rank.number == 0 and now < self._until:
            self._exceptions -= 1
            rank.raises(step, "ValueError: the tokenizer's server has a hiccup")

    def _show(self, symptom, rank, step):
        world = self._world
        worker = next(it for it in world.workers() if it.rank is rank)
        if symptom == "raises on rank 0" and rank.number != 0:
            return
        self._clock.log("%s %s in step %d", rank.member, symptom, step)
        if symptom.startswith("raises"):
            rank.raises(step, "OSError: [Errno 5] Input/output error")
        elif symptom == "disconnects":
            raise ConnectionError("ncclRemoteError")
        elif symptom == "hangs":
            self._clock.after(0.0, lambda: rank.is_idle or rank.get_stuck())
        else:
            if symptom != "dies":
                crash = signal.SIGSEGV if symptom == "segfaults" else signal.SIGBUS
                world.exits[rank.member] = -crash, ""
            world.kill(worker, returns=("never" if symptom == "dies" else "at once",))
            raise Stopped(None)


class MustFinish:
    """Gives a world the faults of `Weather` and no others, and checks that its job finishes."""

    @property
    def snapshot_interval(self):
        """Half of the jobs space their snapshots."""
        return (1, 1, 1, 2, 4, 6)[self.clock.seed % 6]

    def new_injector(self, *, sets_clocks):
        return Weather(self)

    def all_reduce(self, order):
        return 0.5, "ncclRemoteError" * self.injector.is_network_down

    def finish(self, finish, seen):
        self.clock.check(finish.outcome == "completed", "the job gives up: %s", finish.reason)
        super().finish(finish, seen)

    def kill(self, worker, returns=("at once",)):
        """The GPU of a worker that is killed as hung stays healthy."""
        super().kill(worker, returns)


class Patient(MustFinish):
    """A world with short deadlines, whose job waits three minutes."""

    spells = (0.05, 0.1, 0.3, 0.99)
    """The lengths of a spell, as fractions of the job's patience."""

    def __init__(self, seed):
        self.rng = Random(f"{seed} weather")
        restarts = self.rng.choice((0, 0, 4))
        self.limits = self.limits.model_copy(update={"max_restarts": restarts})
        super().__init__(seed)
        self.only_guests_fail = False

    def new_clock(self, seed):
        return Clock(seed, TEST)

    def draw_checkpoints(self):
        return super().draw_checkpoints().model_copy(update={"timeout_seconds": 180.0})


class DefaultsWorld(MustFinish, InPlaceOutageWorld):
    """A world with the product's deadlines, and so with up to half an hour of faults."""

    spells = (0.02, 0.05, 0.05, 0.2, 0.99)


WORLDS = [
    type(f"Patient{kind.__name__}", (Patient, kind), {})
    for kind in (World, GuestWorld, InPlaceWorld, InPlaceGuestWorld)
]


def play(seed):
    """Play the job of a seed, and return its log."""
    if seed % 5 < len(WORLDS):
        world = WORLDS[seed % 5](seed)
        world.run()
        return world.clock.lines
    run = OutageRun(seed, TEST, may_be_impatient=False)
    with patch("outage_run.OutageWorld", DefaultsWorld):
        run.run()
    return run.clock.lines
