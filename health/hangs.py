"""Who is to blame when all wait. Pure.

Each worker says how many operations it has begun on each *channel*, which are the collectives of a
group or the messages of one worker to another, and in which it waits. An operation waits for those
who have not begun it, and so for the operations in which these wait. What comes first of these is
the cause:

- Workers are in different operations of one number, or operations wait for each other in a circle.
  No device or network does that: the code has taken different paths. Named is who strayed from its
  own last step, or else the minority.
- A worker has not come, and waits for nobody.
- All have come, and it does not end: the network has lost a message, or a device stands still.

Ranks of Megatron's loop do not know in which operation they wait, but only whether they do. Named
are those that do not (`_among_ranks`). The ranks of a guest are among them, though they have
process groups of their own, and between two steps wait for rank 0 to order the next.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from everstep.health.events import DeviceId

INNERMOST_FIRST = (
    "tensor",
    "team",
    "pipeline",
    "instance",
    "home",
    "expert",
    "stage",
    "world",
    "meeting",
)
"""With what names of channels begin. Who waits in the one mostly holds up the next."""
MOST_NAMED = 8


@dataclass(frozen=True, slots=True)
class Wait:
    """The operation `number` of a channel. `peer` is the other device of a message. The backend
    gives it up after `limit_seconds`."""

    channel: str
    number: int
    operation: str
    peer: str = ""
    limit_seconds: float | None = None

    def __str__(self) -> str:
        return f"{self.operation}, number {self.number} of {self.channel}"


@dataclass(frozen=True, slots=True)
class StackSnapshot:
    """Where a worker stands. `stack` has the innermost frames of its Python first, and `recorded`
    what NCCL's flight recorder says. `is_rare`: it does what few steps do, such as compiling.

    A `rank` of Megatron's loop has no `wait`. It `is_waiting` if its GPU has unfinished work, or it
    is in a call that needs other ranks. Its channels are process groups. The ranks of a `guest`,
    which is known by its first replica, are numbered after those of Megatron's world.
    """

    device: DeviceId
    stack: tuple[str, ...] = ()
    wait: Wait | None = None
    begun: Mapping[str, int] = field(default_factory=dict)
    strays: bool = False
    is_rare: bool = False
    recorded: str = ""
    rank: int | None = None
    is_waiting: bool = False
    step: int | None = None
    """That of a rank, which is ahead of the steps that the controller knows as committed."""
    guest: int | None = None
    next_step: int = 0
    """The first step that a rank has not begun."""
    awaits_step: bool = False
    """Whether the rank of a guest waits for the order to begin `next_step`."""

    @property
    def name(self) -> str:
        """Its device, and its rank in Megatron."""
        kind = "rank" if self.guest is None else "guest rank"
        return str(self.device) if self.rank is None else f"{kind} {self.rank} ({self.device})"

    def __str__(self) -> str:
        waits = f"waits in {self.wait}," if self.wait else "waits" if self.is_waiting else "stands"
        return " ".join((self.name, waits, "at", *self.stack[:1], self.recorded)).strip()


class Cause(StrEnum):
    """Why nobody goes on. SILENT: a process is stopped, or holds Python's lock."""

    MISMATCH = "mismatch"
    STUCK = "stuck"
    SILENT = "silent"
    NETWORK = "network"


@dataclass(frozen=True, slots=True)
class Hang:
    """The workers that are `named`, and `others` who wait for them."""

    cause: Cause
    named: tuple[StackSnapshot, ...]
    others: tuple[StackSnapshot, ...] = ()

    def __str__(self) -> str:
        nearest = sorted(
            self.others, key=lambda each: _depth(each.wait.channel) if each.wait else 0
        )
        names = ", ".join(each.name for each in self.named) or "one of them"
        words = {
            Cause.MISMATCH: f"{names} took another path through the code than the others",
            Cause.STUCK: f"{names} did not arrive",
            Cause.SILENT: f"{names} did not arrive, and gives no sign of life",
            Cause.NETWORK: f"all arrived, and the network or the device of {names} does not go on",
        }
        shown = (str(each) for each in (*self.named[:1], *nearest[:1]) if each.stack)
        return "; ".join((words[self.cause], *shown))


_Number = tuple[str, int]
_Workers = Mapping[_Number, Sequence[StackSnapshot]]


def diagnose(workers: Sequence[StackSnapshot]) -> Hang | None:
    """The cause, from all workers of a job; None: they do not say enough."""
    if any(each.rank is not None for each in workers):
        return _among_ranks(sorted(workers, key=lambda each: each.rank or 0))
    waiting, absent = _operations(workers)
    order = sorted(waiting, key=lambda each: (_depth(each[0]), each))
    circle = _in_circles(absent)
    for number in order:
        kinds = {
            each.wait.operation for each in waiting[number] if each.wait and not each.wait.peer
        }
        if number in circle or len(kinds) > 1:
            return _mismatch([*waiting[number], *absent[number]])
    if hang := _behind_its_group([each for each in workers if each.wait is None]):
        return hang
    for number in order:
        if stuck := [each for each in absent[number] if each.wait is None]:
            return _hang(Cause.STUCK, stuck, waiting[number])
    by_name = {str(each.device): each for each in workers}
    held = [
        [
            *waiting[n],
            *(by_name[w.wait.peer] for w in waiting[n] if w.wait and w.wait.peer in by_name),
        ]
        for n in order
        if not absent[n]
    ]
    # A node that is cut off has a part in all of them.
    times = Counter(node for each in held for node in {worker.device.node for worker in each})
    most = max(times.values(), default=0)
    named = {w.device: w for each in held for w in each if times[w.device.node] == most}
    if len({device.node for device in named}) > 2:
        # To name the first few of many would blame them.
        return _hang(Cause.NETWORK, (), held[0])
    return _hang(Cause.NETWORK, [*named.values()], ()) if named else None


def _among_ranks(ranks: Sequence[StackSnapshot]) -> Hang:
    """Whoever is named is fenced, so in doubt nobody is. `others` then show where to look."""
    ahead, behind = _compare_groups(ranks)
    ranks = [replace(each, recorded=behind.get(each.device, "")) for each in ranks]
    ordered = next((each.next_step for each in ranks if each.rank == 0), 0)
    ranks = [_unless_ordered(each, ordered) if each.awaits_step else each for each in ranks]
    # First come those for which others wait in a collective, and which wait for nobody in one.
    ranks.sort(key=lambda each: (each.awaits_step, each.device in ahead, each.device not in behind))
    step_progress = [each for each in ranks if not each.is_waiting]
    waiting = [each for each in ranks if each.is_waiting]
    if not step_progress:
        return _hang(Cause.NETWORK, (), waiting)
    # An idle GPU is no fault in a rank whose host waits for a collective that it has begun.
    stuck = [each for each in step_progress if each.device not in ahead] or step_progress
    # What stops ranks on several nodes, or all ranks, is the script or a file system.
    is_local = len({each.device.node for each in stuck}) == 1
    if is_local and (len(stuck) < len(ranks) or len(ranks) == 1):
        return _hang(Cause.STUCK, stuck, waiting)
    return _hang(Cause.STUCK, (), [*stuck, *waiting])


def _unless_ordered(guest: StackSnapshot, ordered: int) -> StackSnapshot:
    """A guest that awaits a step waits for others, unless that is among the `ordered` steps."""
    if guest.next_step >= ordered:
        return replace(guest, is_waiting=True)
    remark = f"and has not taken up step {guest.next_step}, which rank 0 has begun"
    return replace(guest, is_waiting=False, recorded=remark, step=guest.next_step)


def _compare_groups(ranks: Sequence[StackSnapshot]) -> tuple[set[DeviceId], dict[DeviceId, str]]:
    """The ranks that have begun more collectives than another member of one of their groups, and
    those that have begun fewer, each with a remark that says so."""
    groups: defaultdict[tuple[int | None, str], list[StackSnapshot]] = defaultdict(list)
    for each in ranks:
        for group in each.begun:
            # Every world of torch.distributed gives its groups the same names.
            groups[each.guest, group].append(each)
    ahead: set[DeviceId] = set()
    behind: dict[DeviceId, str] = {}
    # The smallest group says most.
    for (_, group), members in sorted(groups.items(), key=lambda each: len(each[1])):
        counts = [each.begun[group] for each in members]
        fewest, most = min(counts), max(counts)
        first = members[counts.index(most)]
        for each, count in zip(members, counts, strict=True):
            if count > fewest:
                ahead.add(each.device)
            if count < most:
                remark = f"after {count} collectives in {group}, of which rank {first.rank} began"
                behind.setdefault(each.device, f"{remark} {most}")
    return ahead, behind


def _behind_its_group(step_progress: Sequence[StackSnapshot]) -> Hang | None:
    """On GPUs the mates of a stuck worker go on until their queues are full, and stand too."""
    groups: defaultdict[str, list[StackSnapshot]] = defaultdict(list)
    for each in step_progress:
        for channel in (name for name in each.begun if not _depth(name)):
            groups[channel].append(each)
    for channel, mates in groups.items():
        fewest = min(each.begun[channel] for each in mates)
        if ahead := [each for each in mates if each.begun[channel] > fewest]:
            return _hang(Cause.STUCK, [each for each in mates if each not in ahead], ahead)
    return None


def _depth(channel: str) -> int:
    return INNERMOST_FIRST.index(channel.split()[0])


def _operations(workers: Sequence[StackSnapshot]) -> tuple[_Workers, _Workers]:
    """Who waits in each operation, and who has not begun it."""
    by_name = {str(each.device): each for each in workers}
    members: defaultdict[str, dict[DeviceId, StackSnapshot]] = defaultdict(dict)
    waiting: defaultdict[_Number, list[StackSnapshot]] = defaultdict(list)
    for each in workers:
        for channel in each.begun:
            members[channel][each.device] = each
        if each.wait is not None:
            waiting[each.wait.channel, each.wait.number].append(each)
            if peer := by_name.get(each.wait.peer):
                members[each.wait.channel][peer.device] = peer
    return waiting, {
        (channel, n): [each for each in members[channel].values() if each.begun.get(channel, 0) < n]
        for channel, n in waiting
    }


def _in_circles(absent: _Workers) -> Collection[_Number]:
    """What is left of the operations without all that wait for none, or that none waits for."""
    needs = {
        number: {(each.wait.channel, each.wait.number) for each in late if each.wait}
        for number, late in absent.items()
    }
    while True:
        needed = set[_Number]().union(*needs.values())
        left = {n: on for n, on in needs.items() if n in needed and not needs.keys().isdisjoint(on)}
        if len(left) == len(needs):
            return left
        needs = left


def _mismatch(involved: Sequence[StackSnapshot]) -> Hang:
    named = [each for each in involved if each.strays]
    if len(named) in (0, len(involved)):
        # Those who went on wait in groups of their own, at the same place.
        ways = [
            each.wait and (each.wait.channel.split()[0], each.wait.operation.split()[0], each.stack)
            for each in involved
        ]
        times = Counter(ways)
        fewest = min(times.values())
        named = [each for each, way in zip(involved, ways, strict=True) if times[way] == fewest]
    others = [each for each in involved if each not in named[:MOST_NAMED]]
    return _hang(Cause.MISMATCH, named, others or named[1:])


def _hang(cause: Cause, named: Sequence[StackSnapshot], others: Sequence[StackSnapshot]) -> Hang:
    return Hang(cause, tuple(named[:MOST_NAMED]), tuple(others[:MOST_NAMED]))
