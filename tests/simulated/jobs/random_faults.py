"""Draws the random faults of a simulated run, and their triggers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from random import Random

from everstep.elastic.controller.base.phases import Phase


class Kind(StrEnum):
    """What a fault does."""

    KILL = "kill workers"
    LOSE_NODES = "lose two nodes with their memory"
    HANG = "stop a worker"
    FALL_SILENT = "stop a worker, which its agent notices late"
    SLOW = "let a worker take its time"
    FALSE_ALARM = "fence a worker that works"
    FLAP = "kill the workers of one device again and again"
    CUT = "break a rank's connection"
    HANG_GPU = "let the GPU of a rank hang"
    PARTITION = "cut nodes off from nodes"
    AGENT_KILL = "kill an agent"
    AGENT_STOP = "stop an agent"
    AGENT_CUT = "cut an agent off from the store"
    NODE_CUT = "cut a node off from all others and the store"
    DRAIN = "ask an agent to leave"
    VACATE = "ask for a node's work to be handed over"
    FORK_SERVER_KILL = "kill what an agent's processes are forked from"
    LEADER_KILL = "kill the leader"
    LEADER_STOP = "stop the leader"
    LEADER_CUT = "cut the leader off from the store"
    OUTAGE = "silence the store"
    EARLY_LEASES = "let the store end leases that are still renewed"
    DISK = "let the disk fail that the run's files are on"
    FILL_DISK = "fill that disk, which cuts lines short"
    LOSE_CHECKPOINT = "lose the newest checkpoint"
    CLOCK = "set the wall clocks of hosts"
    HARDWARE = "let the hardware of a node report trouble"
    SLOW_NETWORK = "let a node copy its snapshots slowly"
    DAMAGE = "damage a copy of a snapshot"
    STOP = "ask the job to stop"


_WORKERS = (Kind.KILL,) * 10 + (Kind.HANG,) * 3 + (Kind.CUT, Kind.HANG_GPU) * 2
_WORKERS += (Kind.FALSE_ALARM, Kind.FLAP, Kind.SLOW, Kind.FORK_SERVER_KILL, Kind.FORK_SERVER_KILL)
_LEADER = (Kind.LEADER_KILL,) * 4 + (Kind.LEADER_STOP,) * 2 + (Kind.LEADER_CUT,)
_REST = (
    Kind.PARTITION,
    Kind.AGENT_KILL,
    Kind.AGENT_KILL,
    Kind.AGENT_STOP,
    Kind.AGENT_CUT,
    Kind.AGENT_CUT,
    Kind.NODE_CUT,
    Kind.OUTAGE,
)


_NARROW = (
    # Nobody fails: nothing may be redone.
    (Kind.DRAIN, Kind.FORK_SERVER_KILL),
    # Devices are quarantined, and nothing else excuses their use.
    (Kind.FLAP,),
    # Nodes wait for long, and go on.
    (Kind.SLOW, Kind.SLOW, Kind.SLOW, Kind.HANG_GPU),
)
"""Kinds that some runs are limited to."""

_BUSY = (
    "commands",
    "plan",
    "events",
    "reports",
    "alive",
    "no agents",
    Phase.REBUILDING,
    Phase.RESHARDING,
    Phase.RESUMING,
    Phase.RUNNING,
)


@dataclass(slots=True)
class SimFault:
    """Something bad that happens once, when its trigger comes.

    `trigger`: "time" (at `at` seconds), the name of a phase that a controller enters (for the
    `at`-th time), a point of a step (in step `at`), or something that happens for the `at`-th
    time: an activity such as "restoring", or a kind of key that is written or deleted ("no ...").
    `seconds` is the duration of a temporary fault.
    """

    trigger: str
    at: int
    kind: Kind
    victims: int
    delay: float
    seconds: float
    done: bool = False


def new_faults(rng: Random, steps: int) -> list[SimFault]:
    """Random faults on a job of so many steps."""
    faults = _faults_on_processes(rng, steps)
    if rng.random() < 0.3:
        failure = _new_fault(rng, steps, Kind.DISK)
        faults.append(failure)
        if rng.random() < 0.5:
            # The leader is lost with what it could not write.
            kind = rng.choice((Kind.LEADER_KILL, Kind.LEADER_STOP, Kind.LEADER_CUT))
            delay = failure.delay + failure.seconds * rng.random()
            faults.append(replace(failure, kind=kind, delay=delay, seconds=8.0 * rng.random()))
    return faults


def _faults_on_processes(rng: Random, steps: int) -> list[SimFault]:
    if rng.random() < 0.1:
        narrow = rng.choice(_NARROW)
        if Kind.SLOW in narrow and rng.random() < 0.5:
            # Each time another worker holds the others up, within one generation.
            return [
                SimFault("computing", at, Kind.SLOW, 1, 0.5 * rng.random(), 0.5)
                for at in rng.sample(range(2, steps), 4)
            ]
        return [_new_fault(rng, steps, rng.choice(narrow)) for _ in range(rng.randint(1, 4))]
    if rng.random() < 0.12:
        # Somebody is to leave, and meanwhile connections break that no failure explains.
        point = rng.choice(("prepared", "voted", "computing"))
        return [
            SimFault(point, at, kind, 1, delay, 0.5)
            for at in rng.sample(range(1, steps), 3)
            for kind, delay in ((Kind.DRAIN, 0.1 * rng.random()), (Kind.CUT, 0.5 + rng.random()))
        ]
    # Many runs have faults on workers and leaders alone: there nothing excuses a slow recovery.
    kinds = _WORKERS + _LEADER + (Kind.DRAIN,) * 2 + (2 * _REST if rng.random() < 0.6 else ())
    faults = [_new_fault(rng, steps, rng.choice(kinds)) for _ in range(rng.randint(1, 5))]
    if rng.random() < 0.5:
        # The leader is lost in the middle of what it does about something.
        kind = rng.choice((Kind.LEADER_KILL, Kind.LEADER_STOP, Kind.LEADER_CUT))
        trigger = rng.choice(_BUSY)
        at, delay, seconds = rng.randint(1, 3), 0.1 * rng.random(), 8.0 * rng.random()
        faults.append(SimFault(trigger, at, kind, 1, delay, seconds))
    if rng.random() < 0.15:
        # Whoever is lost is replaced only once there is another fork server.
        at = rng.randrange(steps)
        faults.append(SimFault("voted", at, Kind.FORK_SERVER_KILL, 3, 0.0, 0.0))
        faults.append(SimFault("voted", at, Kind.KILL, 1, 0.5 + rng.random(), 0.5))
    if rng.random() < 0.4:
        # Somebody is lost while the network is tested.
        at, delay = rng.randint(1, 6), 0.8 * rng.random()
        faults.append(SimFault("testing", at, Kind.KILL, 1, delay, 0.5))
    return faults


def new_save_faults(rng: Random, steps: int) -> list[SimFault]:
    """Somebody is lost in the middle of a save, and now and then a checkpoint."""
    faults: list[SimFault] = []
    if rng.random() < 0.3:
        faults.append(_new_fault(rng, steps, Kind.LOSE_CHECKPOINT))
    if rng.random() < 0.4:
        # Nobody holds some of the state any more, again and again.
        faults += [_new_fault(rng, steps, Kind.LOSE_NODES) for _ in range(rng.randint(1, 3))]
        if rng.random() < 0.5:
            kind = rng.choice((Kind.KILL, Kind.LOSE_NODES, Kind.LEADER_KILL, Kind.LEADER_STOP))
            at, delay = rng.randint(1, 3), 0.5 * rng.random()
            faults.append(SimFault("restoring", at, kind, 1, delay, 8.0 * rng.random()))
    for _ in range(rng.choice((0, 0, 1, 2))):
        kind = rng.choice((Kind.KILL, Kind.KILL, Kind.HANG, Kind.LEADER_KILL, Kind.LEADER_STOP))
        trigger, at = rng.choice(("saving", "finalizing")), rng.randint(1, 8)
        faults.append(SimFault(trigger, at, kind, 1, 0.5 * rng.random(), 8.0 * rng.random()))
    return faults


def new_hardware_faults(rng: Random, steps: int) -> list[SimFault]:
    """In some runs, devices fail or degrade, links flap, and nodes die as many signs."""
    number = rng.choice((0, 0, 1, 2, 3))
    return [_new_fault(rng, steps, Kind.HARDWARE) for _ in range(number)]


def new_vacating_faults(rng: Random, steps: int) -> list[SimFault]:
    """In some runs, machines are to go soon, or so it is said."""
    return [_new_fault(rng, steps, Kind.VACATE) for _ in range(rng.choice((0, 0, 1, 3)))]


def new_silence_faults(rng: Random, steps: int) -> list[SimFault]:
    """In some runs, the leader misses a worker's answer before the agent misses its heartbeats."""
    return [_new_fault(rng, steps, Kind.FALL_SILENT)] if rng.random() < 0.1 else []


def new_lease_faults(rng: Random, steps: int) -> list[SimFault]:
    """In some runs, the store ends leases early, once or twice."""
    return [_new_fault(rng, steps, Kind.EARLY_LEASES) for _ in range(rng.choice((0, 0, 0, 1, 2)))]


def new_full_disk_faults(rng: Random, steps: int) -> list[SimFault]:
    """In some runs, the disk is full for a few steps, and in half of those the leader dies then."""
    if rng.random() > 0.08:
        return []
    full = SimFault("computing", rng.randrange(steps // 2), Kind.FILL_DISK, 1, 0.0, 3.0)
    kill = replace(full, kind=Kind.LEADER_KILL, delay=full.seconds * rng.random())
    return [full, kill] if rng.random() < 0.5 else [full]


def new_snapshot_faults(rng: Random, steps: int) -> list[SimFault]:
    """Copies fall behind or are damaged, nodes are lost with their memory, and jobs are stopped."""
    chances = {Kind.SLOW_NETWORK: 0.5, Kind.DAMAGE: 0.15, Kind.LOSE_NODES: 0.15, Kind.STOP: 0.15}
    faults = [_new_fault(rng, steps, k) for k, chance in chances.items() if rng.random() < chance]
    kinds = Kind.AGENT_KILL, Kind.AGENT_KILL, Kind.KILL, Kind.LEADER_KILL, Kind.DRAIN
    for trigger in ("restoring", "writing"):
        if rng.random() < 0.4:
            at, delay, seconds = rng.randint(1, 6), 0.5 * rng.random(), 8.0 * rng.random()
            faults.append(SimFault(trigger, at, rng.choice(kinds), 1, delay, seconds))
    return faults


def new_clock_faults(rng: Random, steps: int) -> list[SimFault]:
    """Settings of wall clocks during a job of so many steps, by `seconds`, forwards or back."""
    faults = [_new_fault(rng, steps, Kind.CLOCK) for _ in range(rng.randint(0, 4))]
    for fault in faults:
        if rng.random() < 0.5:
            fault.trigger, fault.at = rng.choice(_BUSY), rng.randint(1, 3)
        fault.seconds = rng.choice((-1.0, 1.0)) * rng.choice((5.0, 60.0, 600.0, 86400.0))
    return faults


def _new_fault(rng: Random, steps: int, kind: Kind) -> SimFault:
    trigger = rng.choice(
        (
            "time",
            "time",
            "prepared",
            "voted",
            "committed",
            "computing",
            Phase.QUIESCING,
            Phase.REBUILDING,
            Phase.RESHARDING,
            Phase.RESUMING,
        )
    )
    match trigger:
        case "time":
            at = rng.randint(3, 40)
        case Phase():
            at = rng.randint(1, 4)
        case _:
            at = rng.randrange(steps)
    return SimFault(
        trigger=trigger,
        at=at,
        kind=kind,
        victims=rng.choice((1, 1, 1, 2, 3)),
        delay=rng.choice((0.0, 0.05, 0.3, 1.0)) * rng.random(),
        seconds=0.5 + 15.0 * rng.random() ** 2,
    )
