"""A campaign of faults: which a job can be given, which comes next, and what became of each.

Pure: random numbers and the journal's entries come in. One fault strikes at a time, in a job that
is whole, so each entry until it is whole again is about that fault, or a false alarm.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from statistics import median
from typing import Any, NamedTuple

from everstep.elastic.protocol.journal.checkpoints import CheckpointGivenUpEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    FailureEntry,
    FaultInjectedEntry,
    HangEntry,
    StragglerEntry,
)
from everstep.elastic.protocol.journal.job import StoreOutageEntry, TookOverEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, ResumedEntry
from everstep.elastic.protocol.journal.training import AnomalyEntry


class Kind(NamedTuple):
    """`target` is a slot, a node, or a component. The entry `event` shows that it was found, in a
    job that has what it `needs`. It heals after so many seconds and steps; None: nothing is lost.
    """

    kind: str
    target: str = "slot"
    event: type[JournalEntry] = FailureEntry
    needs: tuple[str, ...] = ("replicas",)
    heals: tuple[float, int] | None = (0.0, 0)
    args: Mapping[str, float] | None = None


_ENDS = "sigkill sigstop exit raise segfault abort oom lock_gil exception_in_thread nofile stuck"
PROCESSES = {name: Kind(name) for name in _ENDS.split()} | {
    "skip_collective": Kind("skip_collective", event=HangEntry, needs=("tensor",), heals=None)
}
DEVICES = {
    "xid": Kind("xid", args={"code": 79}),
    "ecc": Kind("ecc"),
    "nic_down": Kind("nic_down"),
    "nvlink": Kind("nvlink", heals=(6.0, 5)),
    "thermal": Kind("thermal", heals=(30.0, 5)),
    "slow": Kind("slow", event=StragglerEntry, heals=(2.0, 25), args={"factor": 3}),
    "nan_loss": Kind("nan_loss", event=AnomalyEntry, needs=("replicas", "reruns"), heals=None),
    "bitflip": Kind("bitflip", event=AnomalyEntry, needs=("majority",), heals=None),
}
NODES = {
    "node": Kind("sigkill", "node", needs=("nodes",)),
    "agent": Kind("sigkill", "agent", needs=("nodes", "processes")),
    "partition": Kind(
        "partition", "node", FailureEntry, ("nodes", "network"), None, {"seconds": 10}
    ),
    "disk_full": Kind("disk_full", "node", CheckpointGivenUpEntry, ("scratch",), None),
}
KINDS = (
    PROCESSES
    | DEVICES
    | NODES
    | {
        "controller": Kind("sigkill", "controller", TookOverEntry, ("processes",), None),
        "store": Kind("sigstop", "store", StoreOutageEntry, ("store",), None, {"seconds": 1.5}),
    }
)
LEFT_OUT = {
    "job": "not survived by design: the same command goes on from the newest checkpoint",
    "torn_file": "not found by design until that checkpoint is read",
    "disk_slow": "by design no failure",
    "spike": "by design applied while the loss has too short a past; try it with everstep inject",
}
NOT_ON_MEGATRON_LOOP = {
    "skip_collective": "everstep cannot skip a collective of Megatron's loop",
    "disk_full": "Megatron's loop saves nothing on the disks of nodes",
    "bitflip": "on Megatron's loop it blames no device by design; try it with everstep inject",
}
PRESETS = {"processes": [*PROCESSES], "devices": [*DEVICES], "nodes": [*NODES]}
PRESETS["everything"] = [*KINDS, *LEFT_OUT]
LOSES_STATE = "not survived by design without a checkpoint: "
LACKS = {
    "replicas": f"{LOSES_STATE}there is no second copy of the state",
    "nodes": f"{LOSES_STATE}each node has something that no other has",
    "majority": f"{LOSES_STATE}it takes three copies and sdc.every_steps",
    "tensor": "needs parallel.tensor above 1",
    "reruns": "needs rerun.mode: validate_results; on Megatron's loop, replicas of one GPU",
    "scratch": "needs checkpoint.local.directory",
    "processes": "needs everstep run with store.kind: etcd",
    "store": "needs everstep run with an etcd of its own",
    "network": "needs everstep run with an etcd of its own, and faults.partitions",
}
"""Why a job without it is not given a kind."""


def shuffled(names: Sequence[str], rng: Random) -> Iterator[str]:
    """Without end, and each once before any comes again."""
    while True:
        yield from rng.sample(names, len(names))


@dataclass(slots=True)
class InjectedFault:
    """One fault, as the `entry` of a faults file, and what the journal has said since.

    It is meant for the `devices`. Times are those of the job's clock.
    """

    name: str
    entry: dict[str, Any]
    devices: frozenset[str]
    fired_at: float | None = None
    found_at: float | None = None
    recovered_at: float | None = None
    wrongly_blamed: set[str] = field(default_factory=set)
    false_alarms: set[str] = field(default_factory=set)
    lost_steps: int = 0
    redone_steps: int = 0

    def add(self, entry: object) -> None:
        """Take an entry of the journal into account. Lines of steps are ignored."""
        if not isinstance(entry, JournalEntry):
            return
        event = type(entry)
        match entry:
            case FaultInjectedEntry() if self.fired_at is None:
                self.fired_at = entry.fired_at
                self.entry.pop("at_seconds", None)
                self.entry["at_step"] = entry.step
            case PlanEntry():
                self.lost_steps += entry.lost_steps
                self.redone_steps += entry.redone
            case ResumedEntry() if self.found_at is not None and self.recovered_at is None:
                self.recovered_at = entry.at
            case TookOverEntry() if self.name == "store":
                # The outage has outlasted the lease of the leader, who would have told of it.
                event = StoreOutageEntry
        named = _blamed(entry)
        is_awaited = event is KINDS[self.name].event and self.found_at is None
        (self.wrongly_blamed if is_awaited else self.false_alarms).update(named - self.devices)
        if is_awaited and (named & self.devices or event not in _NAMING):
            self.found_at = entry.at


_NAMING = (FailureEntry, HangEntry, StragglerEntry, AnomalyEntry)


def _blamed(entry: JournalEntry) -> set[str]:
    match entry:
        case FailureEntry(kind="host") | StragglerEntry(slowness=1.0):
            # A full disk, or a device that is well again, blames nobody.
            return set()
        case FailureEntry() | StragglerEntry() | AnomalyEntry() if entry.device:
            return {entry.device}
        case HangEntry():
            return set(entry.devices)
    return set()


def tally(strikes: Sequence[InjectedFault]) -> dict[str, Any]:
    """The figures of some strikes; seconds are the median and the worst."""

    def seconds(ends: Iterator[tuple[float | None, float | None]]) -> list[float] | None:
        took = [end - fired for fired, end in ends if fired and end]
        return [round(median(took), 3), round(max(took), 3)] if took else None

    found = sum(each.found_at is not None for each in strikes)
    return {
        "faults": len(strikes),
        "found": found,
        "missed": len(strikes) - found,
        "wrongly_blamed": sum(len(each.wrongly_blamed) for each in strikes),
        "false_alarms": sum(len(each.false_alarms) for each in strikes),
        "detect_seconds": seconds((each.fired_at, each.found_at) for each in strikes),
        "recover_seconds": seconds((each.fired_at, each.recovered_at) for each in strikes),
        "lost_steps": sum(each.lost_steps for each in strikes),
        "redone_steps": sum(each.redone_steps for each in strikes),
    }
