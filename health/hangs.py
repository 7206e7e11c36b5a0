"""Hang diagnosis: finding the worker at fault when all workers wait. This module is pure.

Each worker reports how many operations it has started on each *channel*, and which operation it is
waiting in. A channel is either the collectives of a group, or the messages from one worker to
another. An operation waits for the workers that have not started it, and thus for the operations in
which those workers wait. The first of these cases that applies is the cause:

- Workers are in different operations with the same sequence number, or operations wait for each
  other in a cycle. No GPU or network causes that, so the code has taken different paths. The
  diagnosis names the workers that deviated from their own previous step, or else the minority.
- A worker has not reached the operation, and is not waiting for any other worker.
- All workers have reached the operation, but it does not finish. The network has lost a message, or
  a GPU is stuck.

Ranks on Megatron's loop know only whether they are waiting, and not in which operation. The
diagnosis names the ranks that are not waiting (`_among_ranks`). The ranks of a reduced-TP guest
replica are included, although they have their own process groups and wait between steps for rank 0
to start the next one. If all ranks seem to wait, only the recovery can reveal a hung kernel
(`elastic.controller.megatron.hung_ranks`).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from operator import itemgetter

from everstep.health.events import DeviceId

GROUP_TITLES = {
    "tensor": "tensor-parallel",
    "team": "expert-parallel",
    "pipeline": "pipeline-parallel",
    "instance": "optimizer instance",
    "home": "data-parallel",
    "expert home": "expert data-parallel",
    "stage": "pipeline stage",
    "world": "world",
    "meeting": "reshard",
}
"""The name in hang reports for each kind of process group, by its internal name."""
INNERMOST_FIRST = tuple(kind.split()[0] for kind in GROUP_TITLES)
"""The kinds of process group, by the first word of their internal names. A wait in one kind of
group usually blocks the next kind."""
MAX_NAMED = 8


@dataclass(frozen=True, slots=True)
class Wait:
    """The operation that a worker is waiting in."""

    channel: str
    number: int
    """The operation's sequence number in its process group, or between its two peers."""
    operation: str
    peer: str = ""
    """The other device of a point-to-point message, or empty for a collective."""
    limit_seconds: float | None = None
    """The backend's timeout for the operation."""

    def __str__(self) -> str:
        kind, group, rest = self.channel.partition(" group")
        channel = GROUP_TITLES.get(kind, kind) + group + rest
        return f"{self.operation}, number {self.number} of {channel}"


@dataclass(frozen=True, slots=True)
class StackSnapshot:
    """A record of where a worker is in its code and in its sequence of collectives."""

    device: DeviceId
    stack: tuple[str, ...] = ()
    """The Python frames of the training thread, innermost first."""
    wait: Wait | None = None
    """The collective or message that the worker waits for. Ranks on Megatron's loop have none."""
    begun: Mapping[str, int] = field(default_factory=dict)
    """The number of operations started on each channel, which is a process group or a pair of
    peers. On Megatron's loop, every channel is a process group."""
    strays: bool = False
    """Whether this step's collectives differ from those of the worker's previous step."""
    is_rare: bool = False
    """Whether the worker is doing something that few steps do, such as compiling."""
    recorded: str = ""
    """A remark for the report, such as the finding of NCCL's flight recorder."""
    rank: int | None = None
    """The worker's rank on Megatron's loop. Ranks of reduced-TP guest replicas are numbered after
    those of Megatron's world."""
    is_waiting: bool = False
    """Whether a rank's GPU has unfinished work, or the rank is in a call that needs other ranks."""
    step: int | None = None
    """The rank's current step, which is ahead of the steps that the controller knows as committed.
    """
    guest: int | None = None
    """The reduced-TP guest that the rank belongs to, by the number of its first replica."""
    next_step: int = 0
    """The first step that the rank has not started."""
    awaits_step: bool = False
    """Whether this rank of a reduced-TP guest replica waits for rank 0 to start `next_step`."""
    is_saving: bool = False
    """Whether the rank is saving, so that it may wait for storage while its GPU is idle."""
    unfinished: Mapping[str, int] = field(default_factory=dict)
    """For each process group in which a rank's GPU has collectives left to finish, the number of
    the first one."""
    is_preparing: bool = False
    """Whether the rank's host is busy with work that is done once, such as building data indexes or
    compiling. If that takes too long, the GPU is not at fault."""
    exceeded_timeout: float = 0.0
    """The timeout that the rank's pending collective has outlasted, in seconds, or 0."""

    @property
    def name(self) -> str:
        """The worker's name in reports: its device, and its rank on Megatron's loop."""
        kind = "rank" if self.guest is None else "guest rank"
        return str(self.device) if self.rank is None else f"{kind} {self.rank} ({self.device})"

    def __str__(self) -> str:
        waits = f"waits in {self.wait}," if self.wait else "waits" if self.is_waiting else "is"
        return " ".join((self.name, waits, "at", *self.stack[:1], self.recorded)).strip()


class Cause(StrEnum):
    """The cause of a hang. SILENT means that a process is stopped or holds Python's GIL."""

    MISMATCH = "mismatch"
    STUCK = "stuck"
    SILENT = "silent"
    NETWORK = "network"
    KERNEL = "kernel"


@dataclass(frozen=True, slots=True)
class Hang:
    """A diagnosed hang. The workers in `named` caused it, and the `others` wait for them."""

    cause: Cause
    named: tuple[StackSnapshot, ...]
    others: tuple[StackSnapshot, ...] = ()

    def __str__(self) -> str:
        nearest = sorted(
            self.others, key=lambda worker: _depth(worker.wait.channel) if worker.wait else 0
        )
        names = ", ".join(worker.name for worker in self.named) or "an unidentified worker"
        words = {
            Cause.MISMATCH: f"{names} took a different code path than the other workers",
            Cause.STUCK: f"{names} did not reach the collective",
            Cause.SILENT: f"{names} did not reach the collective and does not respond",
            Cause.NETWORK: (
                f"all workers reached the collective, but the network or the GPU of {names} is "
                "stuck"
            ),
            Cause.KERNEL: (
                f"the GPU of {names} hangs in a kernel, as aborting all collectives freed every "
                "other rank"
            ),
        }
        shown = (str(worker) for worker in (*self.named[:1], *nearest[:1]) if worker.stack)
        return "; ".join((words[self.cause], *shown))


_Number = tuple[str, int]
_Workers = Mapping[_Number, Sequence[StackSnapshot]]


def diagnose(workers: Sequence[StackSnapshot]) -> Hang | None:
    """Return the cause of a hang from all workers' stack snapshots, or None if it is unclear."""
    if any(worker.rank is not None for worker in workers):
        return _among_ranks(sorted(workers, key=lambda worker: worker.rank or 0))
    waiting, absent = _operations(workers)
    order = sorted(waiting, key=lambda operation: (_depth(operation[0]), operation))
    circle = _in_circles(absent)
    for number in order:
        kinds = {
            worker.wait.operation
            for worker in waiting[number]
            if worker.wait and not worker.wait.peer
        }
        if number in circle or len(kinds) > 1:
            return _mismatch([*waiting[number], *absent[number]])
    if hang := _lagging_in_group([worker for worker in workers if worker.wait is None]):
        return hang
    for number in order:
        if stuck := [worker for worker in absent[number] if worker.wait is None]:
            return _hang(Cause.STUCK, stuck, waiting[number])
    by_name = {str(worker.device): worker for worker in workers}
    held = [
        [
            *waiting[n],
            *(by_name[w.wait.peer] for w in waiting[n] if w.wait and w.wait.peer in by_name),
        ]
        for n in order
        if not absent[n]
    ]
    # A node that is cut off from the network takes part in all of these operations.
    times = Counter(node for group in held for node in {worker.device.node for worker in group})
    most = max(times.values(), default=0)
    named = {w.device: w for group in held for w in group if times[w.device.node] == most}
    if len({device.node for device in named}) > 2:
        # Naming the first few of many workers would wrongly blame them.
        return _hang(Cause.NETWORK, (), held[0])
    return _hang(Cause.NETWORK, [*named.values()], ()) if named else None


def _among_ranks(ranks: Sequence[StackSnapshot]) -> Hang:
    """Diagnose a hang in a job that runs Megatron's own training loop, from its ranks' stacks.

    The diagnosis blames no rank unless the cause is clear, because blamed ranks are killed. If no
    rank is blamed, the result lists all ranks in `others`, with the most suspicious first.
    """
    ahead, lagging = _compare_groups(ranks)
    ranks = [replace(rank, recorded=lagging.get(rank.device, "")) for rank in ranks]
    ordered = next((rank.next_step for rank in ranks if rank.rank == 0), 0)
    ranks = [_unless_ordered(rank, ordered) if rank.awaits_step else rank for rank in ranks]
    # Sort those ranks first that block others in a collective and are not waiting in one.
    ranks.sort(
        key=lambda rank: (rank.awaits_step, rank.device in ahead, rank.device not in lagging)
    )
    not_waiting = [rank for rank in ranks if not rank.is_waiting]
    waiting = [rank for rank in ranks if rank.is_waiting]
    if not not_waiting:
        return _hang(Cause.NETWORK, (), _by_unfinished(waiting))
    # An idle GPU is not a fault if the rank's host is waiting for a collective that it started.
    stuck = [rank for rank in not_waiting if rank.device not in ahead] or not_waiting
    # If ranks are stuck in a save, on several nodes or all, the cause is storage or the script.
    is_local = len({rank.device.node for rank in stuck}) == 1
    if (
        is_local
        and not any(rank.is_saving or rank.is_preparing for rank in stuck)
        and (len(stuck) < len(ranks) or len(ranks) == 1)
    ):
        return _hang(Cause.STUCK, stuck, waiting)
    return _hang(Cause.STUCK, (), [*stuck, *waiting])


def _by_unfinished(ranks: Sequence[StackSnapshot]) -> list[StackSnapshot]:
    """Say which collective each rank has not finished, and sort the most suspicious ones first.

    Those are in a collective that another member has finished, or else in one that all members have
    launched. That proves no fault, because a GPU may not have reached what its host has launched.
    """
    clues: dict[DeviceId, tuple[int, str]] = {}
    for group, members in _groups(ranks):
        launched = min(member.begun[group] for member in members)
        reached = [it.unfinished.get(group, it.begun[group] + 1) for it in members]
        furthest = max(reached)
        leader = members[reached.index(furthest)]
        for member in members:
            if (number := member.unfinished.get(group)) is None:
                continue
            remark = f"and has not finished collective {number} in {group}"
            if number < furthest:
                clue = 0, f"{remark}, which rank {leader.rank} has finished"
            elif number <= launched:
                clue = 1, f"{remark}, which all members have launched"
            else:
                continue
            clues[member.device] = min(clues.get(member.device, clue), clue, key=itemgetter(0))
    found = [(*clues.get(rank.device, (2, rank.recorded)), rank) for rank in ranks]
    return [replace(rank, recorded=remark) for _, remark, rank in sorted(found, key=itemgetter(0))]


def _groups(ranks: Sequence[StackSnapshot]) -> list[tuple[str, list[StackSnapshot]]]:
    """Return each process group's name and members. The smallest say most, so they come first."""
    groups: defaultdict[tuple[int | None, str], list[StackSnapshot]] = defaultdict(list)
    for rank in ranks:
        for group in rank.begun:
            # Each guest has its own torch.distributed world, with the same group names.
            groups[rank.guest, group].append(rank)
    return sorted(((name, it) for (_, name), it in groups.items()), key=lambda it: len(it[1]))


def _unless_ordered(guest: StackSnapshot, ordered: int) -> StackSnapshot:
    """Decide whether an idle rank of a reduced-TP replica is rightly waiting, or is late.

    Such a rank starts a step only when global rank 0 tells it to. It is late if rank 0 has already
    started that step.
    """
    if guest.next_step >= ordered:
        return replace(guest, is_waiting=True)
    remark = f"and has not started iteration {guest.next_step + 1}, which rank 0 has started"
    return replace(guest, is_waiting=False, recorded=remark, step=guest.next_step)


def _compare_groups(ranks: Sequence[StackSnapshot]) -> tuple[set[DeviceId], dict[DeviceId, str]]:
    """Compare the number of collectives that the members of each group have started.

    Returns the ranks that are ahead of another member, and the ranks that lag, each with a remark
    for the report.
    """
    ahead: set[DeviceId] = set()
    lagging: dict[DeviceId, str] = {}
    for group, members in _groups(ranks):
        counts = [member.begun[group] for member in members]
        fewest = min(counts)
        most = max(counts)
        first = members[counts.index(most)]
        for member, count in zip(members, counts, strict=True):
            if count > fewest:
                ahead.add(member.device)
            if count < most:
                remark = f"after {count} collectives in {group}, while rank {first.rank} started"
                lagging.setdefault(member.device, f"{remark} {most}")
    return ahead, lagging


def _lagging_in_group(not_waiting: Sequence[StackSnapshot]) -> Hang | None:
    """Find the workers that have started fewer collectives than their tensor-parallel peers.

    On GPUs the peers of a stuck worker continue until their queues are full, and then look stuck
    too.
    """
    groups: defaultdict[str, list[StackSnapshot]] = defaultdict(list)
    for worker in not_waiting:
        for channel in (name for name in worker.begun if not _depth(name)):
            groups[channel].append(worker)
    for channel, mates in groups.items():
        fewest = min(worker.begun[channel] for worker in mates)
        if ahead := [worker for worker in mates if worker.begun[channel] > fewest]:
            return _hang(Cause.STUCK, [worker for worker in mates if worker not in ahead], ahead)
    return None


def _depth(channel: str) -> int:
    return INNERMOST_FIRST.index(channel.split()[0])


def _operations(workers: Sequence[StackSnapshot]) -> tuple[_Workers, _Workers]:
    """Return the workers that wait in each operation, and the workers that have not started it."""
    by_name = {str(worker.device): worker for worker in workers}
    members: defaultdict[str, dict[DeviceId, StackSnapshot]] = defaultdict(dict)
    waiting: defaultdict[_Number, list[StackSnapshot]] = defaultdict(list)
    for worker in workers:
        for channel in worker.begun:
            members[channel][worker.device] = worker
        if worker.wait is not None:
            waiting[worker.wait.channel, worker.wait.number].append(worker)
            if peer := by_name.get(worker.wait.peer):
                members[worker.wait.channel][peer.device] = peer
    return waiting, {
        (channel, n): [
            worker for worker in members[channel].values() if worker.begun.get(channel, 0) < n
        ]
        for channel, n in waiting
    }


def _in_circles(absent: _Workers) -> Collection[_Number]:
    """Return the communication operations that are deadlocked, waiting for each other in a cycle.

    The search repeatedly removes operations that cannot be in a cycle: those that wait for nothing,
    and those that nothing waits for.
    """
    needs = {
        number: {(worker.wait.channel, worker.wait.number) for worker in late if worker.wait}
        for number, late in absent.items()
    }
    while True:
        needed = set[_Number]().union(*needs.values())
        left = {n: on for n, on in needs.items() if n in needed and not needs.keys().isdisjoint(on)}
        if len(left) == len(needs):
            return left
        needs = left


def _mismatch(involved: Sequence[StackSnapshot]) -> Hang:
    named = [worker for worker in involved if worker.strays]
    if len(named) in (0, len(involved)):
        # Workers that continued wait in different groups, but at the same place in the code.
        ways = [
            worker.wait
            and (worker.wait.channel.split()[0], worker.wait.operation.split()[0], worker.stack)
            for worker in involved
        ]
        times = Counter(ways)
        fewest = min(times.values())
        named = [worker for worker, way in zip(involved, ways, strict=True) if times[way] == fewest]
    others = [worker for worker in involved if worker not in named[:MAX_NAMED]]
    return _hang(Cause.MISMATCH, named, others or named[1:])


def _hang(cause: Cause, named: Sequence[StackSnapshot], others: Sequence[StackSnapshot]) -> Hang:
    return Hang(cause, tuple(named[:MAX_NAMED]), tuple(others[:MAX_NAMED]))
