"""The inputs with which a worker starts a rank's process."""

from __future__ import annotations

import pickle
import queue
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.faults.schema import Fault
from everstep.elastic.protocol.messages import PhaseDone, RecoveryPhase, SaveRequested
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import Guest, RankSetup
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.link import AgentLink, Assigned
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.config.run import RunConfig


@dataclass(frozen=True)
class Gpu:
    """A rank's GPU, which stays the same for as long as its process lives."""

    index: int
    """The GPU's index on its host."""
    faults: tuple[Fault, ...] = ()
    """The injected faults that may still fire on it."""
    lasting_faults: tuple[Fault, ...] = ()
    """The injected faults that fired in an earlier process, and left it slow or faulty."""


@dataclass(frozen=True)
class RankContext:
    """The rank that one plan gives to the worker `spec`, with the job's settings in that plan."""

    spec: WorkerSpec
    config: RunConfig
    plan: Plan
    place: Coordinate
    save_request: SaveRequested | None = None
    """A checkpoint request that the worker received before the rank started."""
    why_cold: str = ""
    """Why the warm-up at the job's start has come to nothing, if it has."""

    @cached_property
    def rank(self) -> int:
        """The global rank. Ranks of reduced-TP guest replicas come after all ranks at full TP."""
        return self.plan.megatron_rank(self.place)

    @property
    def world_size(self) -> int:
        """Megatron's world size, which counts only the ranks of the replicas at full TP."""
        return len(self.plan.whole_placement)

    @property
    def has_all_replicas(self) -> bool:
        """Whether the world size is the one that the job was launched with."""
        return self.world_size == self.config.parallel.devices

    @property
    def needs_hooks(self) -> bool:
        """Whether the plain command would train something else than this plan does."""
        megatron_part = self.megatron
        resumes = self.plan.checkpoint is not None or megatron_part.restore is not None
        return bool(
            resumes or self.plan.left_out or megatron_part.abandoned or megatron_part.update
        )

    @property
    def guest(self) -> Guest | None:
        """This rank's replica if it runs at a reduced TP degree (a guest), or else None."""
        return self.plan.guest_of(self.place.replica)

    @property
    def degree(self) -> int:
        """The TP degree of this rank's replica."""
        return self.plan.layout.replica(self.place.replica).degree

    @cached_property
    def world(self) -> list[Member]:
        """The workers in this rank's torch.distributed world, by rank. Guests have their own."""
        plan = self.plan
        replicas = self.guest.replicas if self.guest else plan.full_tp_replicas
        placed = (each for replica in replicas for each in plan.rows[replica])
        return [member for _, member in sorted(placed, key=lambda it: plan.rank_in_world(it[0]))]

    @cached_property
    def ranks_on_node(self) -> list[int]:
        """The ranks of this rank's world that share its node, by their numbers in that world."""
        plan = self.plan
        node = self.node
        places = (place for place, member in plan.placement if member.device.node == node)
        own = (place for place in places if plan.guest_of(place.replica) == self.guest)
        return sorted(map(plan.rank_in_world, own))

    @cached_property
    def replica_groups(self) -> list[tuple[int, ...]]:
        """The groups of replicas that share experts or sequences, with the guests last."""
        full = self.plan.full_tp_replicas
        size = self.config.megatron.replicas_together
        groups = [full[first : first + size] for first in range(0, len(full), size)]
        return groups + [guest.replicas for guest in self.plan.guests]

    @property
    def node(self) -> int:
        """The number of this rank's node."""
        return self.spec.member.device.node

    @property
    def megatron(self) -> RankSetup:
        """The plan's guests, the snapshot to load and the like."""
        return self.plan.megatron

    @property
    def title(self) -> str:
        """The name of the rank's process, as `ps` shows it."""
        return f"everstep {self.config.job} {self.spec.member} rank {self.rank}"

    @property
    def logs(self) -> Path:
        """The run's `logs` directory."""
        return self.spec.error_file.parent

    @property
    def reports_for_all(self) -> bool:
        """Whether this rank immediately sends the controller the results that all ranks share.

        The first and the last rank do, so that a single failure cannot lose a report.
        """
        return self.rank in (0, self.world_size - 1)

    def phase_done(self, phase: RecoveryPhase, why_hooks: str | None = None) -> PhaseDone:
        """Return the message that this rank has just finished a phase of its startup."""
        now = self.spec.clock.now()
        return PhaseDone(self.plan.generation, self.spec.member, phase, now, why_hooks)


@dataclass(frozen=True)
class WarmUp:
    """The order to warm up, with the job's present settings and code."""

    spec: WorkerSpec
    config: RunConfig
    changed_files: bytes
    stage: int | None = None
    """The pipeline stage that the process will take, or None if it may take any."""


class Assignments:
    """The ranks that a process gets after it has reported `Left`. The `link` must be started."""

    def __init__(self, link: AgentLink) -> None:
        self._arrived: queue.SimpleQueue[Assigned] = queue.SimpleQueue()
        link.on_assigned = self._arrived.put

    def next(self, as_spare: Callable[[], None] = lambda: None) -> tuple[Gpu, RankContext]:
        """Wait until a plan has a place for this process. Call `as_spare` if one has none."""
        while (pickled := self._arrived.get().pickled) is None:
            as_spare()
        start: tuple[Gpu, RankContext] = pickle.loads(pickled)
        return start
