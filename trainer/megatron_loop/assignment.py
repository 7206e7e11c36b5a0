"""What a rank's process is started with."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.faults.schema import Fault
from everstep.elastic.protocol.messages import PhaseDone, RecoveryPhase, SaveRequested
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import Guest, SnapshotPlan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.config.run import RunConfig


@dataclass(frozen=True)
class Assignment:
    """A worker's `place` in a `plan`. `gpu` is the index of its GPU on the host, and `faults` are
    the injected ones that may still strike it. The worker may have got a `save_request` already."""

    spec: WorkerSpec
    config: RunConfig
    plan: Plan
    place: Coordinate
    gpu: int
    faults: tuple[Fault, ...] = ()
    save_request: SaveRequested | None = None
    lasting_faults: tuple[Fault, ...] = ()
    """Injected faults that struck an earlier rank on this GPU, and left it slow or wrong."""

    @cached_property
    def rank(self) -> int:
        """Its global rank. Those of guests follow those of Megatron's world."""
        return self.plan.megatron_rank(self.place)

    @property
    def world_size(self) -> int:
        """The number of ranks in Megatron's world, which has the whole replicas."""
        return len(self.plan.whole_placement)

    @property
    def guest(self) -> Guest | None:
        """The guest that it belongs to, if its replica is damaged."""
        return self.plan.guest_of(self.place.replica)

    @property
    def degree(self) -> int:
        """The tensor-parallel degree of its replica."""
        return self.plan.layout.replica(self.place.replica).degree

    @property
    def world(self) -> list[Member]:
        """The workers of its torch.distributed world: Megatron's, or its guest's."""
        replicas = self.guest.replicas if self.guest else self.plan.whole_replicas
        return [member for replica in replicas for _, member in self.plan.rows[replica]]

    @property
    def node(self) -> int:
        """The number of its node."""
        return self.spec.member.device.node

    @property
    def snapshots(self) -> SnapshotPlan:
        """Where snapshots go, and which one is loaded."""
        assert self.plan.snapshots is not None, "the plan is for everstep's own loop"
        return self.plan.snapshots

    @property
    def logs(self) -> Path:
        """The folder logs of the run."""
        return self.spec.error_file.parent

    @property
    def speaks_for_all(self) -> bool:
        """Whether it reports at once what all ranks know. No single failure takes both that do."""
        return self.rank in (0, self.world_size - 1)

    def phase_done(self, phase: RecoveryPhase) -> PhaseDone:
        """The report that it has just finished this part of its start."""
        return PhaseDone(self.plan.generation, self.spec.member, phase, self.spec.clock.now())
