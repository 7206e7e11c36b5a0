"""Hang diagnosis: finding the worker at fault when all workers wait. This module is pure.

Each rank reports whether it is waiting, and how many collectives it has started in each process
group. It does not know in which operation it waits, so the diagnosis names the ranks that are not
waiting. The ranks of a reduced-TP guest replica are included, although they have their own process
groups and wait between steps for rank 0 to start the next one. If all ranks seem to wait, the
network has lost a message or a GPU is stuck. Only the recovery can then reveal a hung kernel
(`elastic.controller.hangs.hung_ranks`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from operator import itemgetter

from everstep.health.events import DeviceId

MAX_NAMED = 8


@dataclass(frozen=True, slots=True)
class StackSnapshot:
    """A record of where a worker is in its code and in its sequence of collectives."""

    device: DeviceId
    stack: tuple[str, ...] = ()
    """The Python frames of the training thread, innermost first."""
    begun: Mapping[str, int] = field(default_factory=dict)
    """The number of collectives started in each process group."""
    is_rare: bool = False
    """Whether the worker is doing something that few steps do, such as compiling."""
    recorded: str = ""
    """A remark for the report, such as the collective that the rank has not reached."""
    rank: int | None = None
    """The worker's rank, if it has one. Guest ranks are numbered after Megatron's world."""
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
        """The worker's name in reports: its rank and its device."""
        kind = "rank" if self.guest is None else "guest rank"
        return str(self.device) if self.rank is None else f"{kind} {self.rank} ({self.device})"

    def __str__(self) -> str:
        waits = "waits" if self.is_waiting else "is"
        return " ".join((self.name, waits, "at", *self.stack[:1], self.recorded)).strip()


class Cause(StrEnum):
    """The cause of a hang. SILENT means that a process is stopped or holds Python's GIL."""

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
        names = ", ".join(worker.name for worker in self.named) or "an unidentified worker"
        words = {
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
        shown = (str(worker) for worker in (*self.named[:1], *self.others[:1]) if worker.stack)
        return "; ".join((words[self.cause], *shown))


def diagnose(ranks: Sequence[StackSnapshot]) -> Hang | None:
    """Diagnose a hang from the stacks of all ranks. Return None if no worker has a rank.

    The diagnosis blames no rank unless the cause is clear, because blamed ranks are killed. If no
    rank is blamed, the result lists all ranks in `others`, with the most suspicious first.
    """
    if all(rank.rank is None for rank in ranks):
        return None
    ranks = sorted(ranks, key=lambda rank: rank.rank or 0)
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


def _hang(cause: Cause, named: Sequence[StackSnapshot], others: Sequence[StackSnapshot]) -> Hang:
    return Hang(cause, tuple(named[:MAX_NAMED]), tuple(others[:MAX_NAMED]))
