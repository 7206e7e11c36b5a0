"""Lets the ranks agree on how many snapshots fit into the host memory of their nodes."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from everstep.elastic.run_files.output import say
from everstep.elastic.snapshots import host_memory
from everstep.elastic.snapshots.allocated import allocated
from everstep.elastic.snapshots.client import drop_older
from everstep.elastic.snapshots.commits import LOCAL_SLOTS, MAX_SLOTS, SLOTS
from everstep.elastic.snapshots.host_memory import Slots
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.snapshots import pinned_buffers
from everstep.trainer.votes.votes import Votes

LATE_STEPS: Final = 2
"""The number of steps by which the detection of a spike may lag behind its first step."""
FREEING_SECONDS = 60.0
"""The time that the agents get to free a released snapshot."""
POLL_SECONDS = 0.1
LOOK_SECONDS = 0.5
"""The shortest time between two looks at the reserve, which take the training thread's time."""
MOST_RESERVES = 20


class HostMemoryShort(RuntimeError):
    """Raised when the snapshots of an update on trial do not fit, so that the job undoes it."""


class SnapshotMemory:
    """The host memory that the snapshots of one plan take on this rank's node.

    The first rank of each node checks it. If that finds too little, its `problem` is a clause that
    says so.
    """

    def __init__(self, assignment: RankContext, votes: Votes, interruption: Interruption) -> None:
        self._assignment = assignment
        self._votes = votes
        self._interruption = interruption
        self._config = assignment.config
        self._node = assignment.node
        here = (member for member in assignment.world if member.device.node == self._node)
        self._checks = next(here) == assignment.spec.member
        self._own_bytes = self._slot_bytes = 0
        """One snapshot of the node's ranks, without and with the backups that the node keeps."""
        self._has_warned = False
        self._next_look = 0.0
        self.problem = ""
        rerun = self._config.rerun
        reach = rerun.rollback_steps + self._config.spike.patience + LATE_STEPS
        self.older_every = reach if rerun.on_correct_result == "rollback" else 0
        """The number of steps that a rollback must reach back, or 0 if the job makes none. The
        buffers depend on it, so an update changes it only for the next plan."""

    @property
    def _save_bytes(self) -> int:
        """The host memory in which Megatron stages the node's state while it saves."""
        return self._own_bytes if self._config.checkpoint.is_on else 0

    def _room(self) -> int:
        return host_memory.room() - self._save_bytes

    def agree(self, bytes_of_rank: int) -> Slots:
        """Return the buffers that fit on every node. All ranks call this before any allocates."""
        self._exchange_sizes(bytes_of_rank)
        slots = self._agree_on_slots()
        if not slots.later and self.older_every:
            # A rollback can load a checkpoint instead. Without snapshots, every failure would.
            self._drop_older()
            slots = self._agree_on_slots()
        if pinned_buffers.OF_PROCESS.count > slots.later < SLOTS:
            pinned_buffers.release()
        return slots

    def _agree_on_slots(self) -> Slots:
        slots = Slots(SLOTS, SLOTS)
        self.problem = ""
        if self._checks and self._room() < SLOTS * self._slot_bytes:
            held, idle = allocated(self._assignment.megatron.servers[self._node])
            slots = host_memory.slots_for(self._slot_bytes, self._room() + idle, held)
            self._explain(slots.later, held + idle)
        return Slots(*self._fewest(slots))

    def _drop_older(self) -> None:
        """Free the older snapshots on all nodes, because a rollback would need every shard."""
        assignment = self._assignment
        if self._checks:
            server = assignment.megatron.servers[self._node]
            drop_older(server, assignment.spec.token, assignment.plan.generation)
        # Simulated nodes share their memory, so none may measure it yet.
        self._votes.cast("older snapshots dropped").result()

    def agree_after_release(self, wanted: int) -> int:
        """Wait until the loaded snapshot is freed, and return how many of `wanted` buffers fit.

        All ranks call this once they have committed a snapshot in their only buffer.
        """
        slots = wanted
        deadline = time.monotonic() + FREEING_SECONDS
        while self._checks:
            held, idle = allocated(self._assignment.megatron.servers[self._node])
            room = self._room() + idle + self._slot_bytes
            slots = min(wanted, host_memory.slots_for(self._slot_bytes, room).later)
            if slots == wanted:
                break
            if time.monotonic() > deadline:
                self._explain(slots, held + idle)
                break
            self._interruption.check()
            time.sleep(POLL_SECONDS)
        return self._fewest([slots])[0]

    def still_fitting(self, agreed: int) -> int:
        """Return how many of the `agreed` buffers fit on this node, now that training has begun."""
        # Ranks may be allocating already. In this order, no buffer is missed by both numbers.
        if not self._checks or (room := self._room()) >= agreed * self._slot_bytes:
            return agreed
        in_buffers = sum(allocated(self._assignment.megatron.servers[self._node]))
        slots = min(agreed, host_memory.slots_for(self._slot_bytes, room + in_buffers).later)
        if slots < agreed:
            self._explain(slots, in_buffers)
        return slots

    def agree_on_local_copies(self) -> bool:
        """Return whether they fit on every node, beside all buffers that snapshots may yet take."""
        needed = (MAX_SLOTS if self.older_every else SLOTS) * self._slot_bytes
        needed += len(LOCAL_SLOTS) * self._own_bytes
        fits = not self._checks or (free := self._room()) >= needed
        if not fits:
            fits = free + sum(allocated(self._assignment.megatron.servers[self._node])) >= needed
        return bool(self._fewest([int(fits)])[0])

    def is_needed_back(self) -> bool:
        """Return whether the node has begun to use up its reserve while it holds snapshots."""
        if not self._checks or (now := time.monotonic()) < self._next_look:
            return False
        # Any leak that these looks can stop takes LOOK_SECONDS to fill the size of a reserve.
        reserves = (room := host_memory.room()) / host_memory.RESERVE_BYTES
        self._next_look = now + LOOK_SECONDS * min(max(1, reserves), MOST_RESERVES)
        if room >= 0:
            return False
        if not sum(allocated(self._assignment.megatron.servers[self._node])):
            self._next_look = now + FREEING_SECONDS
            return False
        return True

    def why_still_needed(self) -> str:
        """Return a clause if some node's reserve is still in use. All ranks must call this."""
        is_short = self._checks and host_memory.room() < 0
        why = (
            f"node {self._node} has under {host_memory.RESERVE_BYTES >> 20} MiB of host memory "
            "left, and needs theirs; look for a leak, as in a data loader, or give it more memory"
        )
        return min(self._votes.cast("memory needed", [why] * is_short).result().flags, default="")

    def fits_older(self, local_copies: int) -> bool:
        """Return whether older snapshots fit too, and print a warning the first time they don't."""
        missing = MAX_SLOTS + local_copies - pinned_buffers.OF_PROCESS.count
        needed = missing * self._slot_bytes + self._save_bytes
        fits = not self._checks or host_memory.shortage(needed) is None
        if not (fits or self._has_warned):
            self._has_warned = True
            say(
                f"WARNING: A rollback will load a checkpoint, because node {self._node} "
                f"lacks {needed / 2**30:,.1f} GiB of free host memory for older snapshots."
            )
        return fits

    def warn_of_two_buffers(self, why: str) -> None:
        """Say `why` there is no third buffer, if the user has asked for what needs it."""
        if self._config.megatron.max_snapshot_overhead is None:
            say(f"WARNING: At most every second iteration gets a snapshot, because {why}.")

    def _exchange_sizes(self, bytes_of_rank: int) -> None:
        """Learn what this node holds, whose backups may be of a larger pipeline stage."""
        assignment = self._assignment
        # Rounding up leaves few different flags in the vote, however many ranks there are.
        unit = 1 << max(0, bytes_of_rank.bit_length() - 7)
        own = f"{self._part_of(assignment.place)} {-(-bytes_of_rank // unit) * unit}"
        flags = self._votes.cast("snapshot sizes", [own]).result().flags
        largest = dict(sorted((part, int(size)) for part, size in map(str.split, flags)))
        if not self._checks:
            return
        # A job on one machine may simulate several nodes, which then share its memory.
        hosts = {node: it.rpartition(":")[0] for node, it in assignment.megatron.servers.items()}
        here = {node for node, host in hosts.items() if host == hosts[self._node]}
        for place, member in assignment.plan.whole_placement:
            node = member.device.node
            if copies := len(here & {node, assignment.megatron.buddies.get(node)}):
                size = largest[self._part_of(place)]
                self._slot_bytes += size * copies
                if node in here:
                    self._own_bytes += size

    def _part_of(self, place: Coordinate) -> str:
        """Return a name that the ranks with the same layers of the model share."""
        module = sum(it.first <= place.replica for it in self._config.megatron.modules)
        return f"{module}/{place.stage}"

    def _fewest(self, counts: Sequence[int]) -> list[int]:
        """Return the minimum of each of `counts` over all ranks."""
        flags = self._votes.cast("snapshot buffers", [" ".join(map(str, counts))]).result().flags
        return [min(map(int, column)) for column in zip(*map(str.split, flags), strict=True)]

    def _explain(self, slots: int, in_buffers: int) -> None:
        if slots == SLOTS:
            return
        lack = host_memory.describe_lack(self._node, self._slot_bytes, in_buffers, self._save_bytes)
        if slots:
            self.warn_of_two_buffers(lack)
        else:
            self.problem = lack
