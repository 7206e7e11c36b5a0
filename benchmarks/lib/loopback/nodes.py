"""Synthetic nodes, which make the messages of an agent and its ranks.

Each rank has its own timings and memory, because equal values would flatter the compression.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random

import msgspec

from everstep.elastic.agent.progress import PendingProgress
from everstep.elastic.protocol import messages
from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.messages import NodeProgress, StepDone
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.health.hangs import StackSnapshot
from everstep.health.heartbeat import Activity
from everstep.health.liveness import Stalled
from everstep.health.policy import Deadline

STEP_SECONDS, JITTER_SECONDS = 6.5, 0.005


class SyntheticNode:
    """A node with a ready worker on each GPU. `assign` gives it its part of a plan."""

    def __init__(self, devices: Sequence[DeviceId]) -> None:
        self.number, self.devices = devices[0].node, tuple(devices)
        self.members = tuple(Member(device, 1) for device in devices)
        self.ranks: list[tuple[Member, int, int]] = []
        """The worker, rank and replica of each of its ranks."""
        self.shards: list[int] = []
        self._held: tuple[HeldSnapshot, ...] = ()
        self._progress, self._random = PendingProgress(self.number), Random(self.number)
        self.plain_bytes = 0
        """The size of its last step's reports, with every reading and without compression."""

    def start(self, plan: Plan, now: float) -> Iterator[NodeProgress]:
        """Yield a report for each phase of the ranks' start."""
        self._progress.record_stall(None)
        for phase in messages.RecoveryPhase:
            for member, _, _ in self.ranks:
                done = messages.PhaseDone(plan.generation, member, phase, now)
                self._progress.add_report(member, done)
            yield from self._flush()

    def step(self, plan: Plan, step: int, now: float) -> Iterator[NodeProgress]:
        """Yield the reports of a step, and keep its snapshot."""
        snapshot, size = SnapshotId(plan.generation, step), len(plan.whole_placement)
        self._held = (HeldSnapshot(snapshot, size, tuple(sorted(self.shards))),) * bool(self.shards)
        arriving = self._random.sample(self.ranks, len(self.ranks))
        reports = tuple(self._step_done(plan, step, now, *rank) for rank in arriving)
        for report in reports:
            self._progress.add_report(report.member, report)
        plain = NodeProgress(self.number, reports, tuple(self._progress._statuses.values()))
        self.plain_bytes = len(msgspec.msgpack.encode(plain)) if reports else 0
        yield from self._flush()

    def hang(self, plan: Plan, step: int) -> Iterator[NodeProgress]:
        """Yield the report that all ranks wait in a collective, as after an InfiniBand error."""
        stack = ("pipeline_parallel/p2p_communication.py:400 _communicate",) * 8
        stacks = tuple(
            StackSnapshot(member.device, stack, rank=rank, is_waiting=True, step=step)
            for member, rank, _ in self.ranks
        )
        where = self.devices[0], 1, Activity.COMPUTING, step, plan.generation
        self._progress.record_stall(Stalled(*where, 121.0, Deadline(120.0, "the floor"), stacks))
        yield from self._flush()

    def answer(self, order: messages.Quiesce, now: float) -> Iterator[messages.StoreMessage]:
        """Yield the answers to an order to stop."""
        if order.ask_agents:
            yield messages.NodeAlive(order.generation, self.number)
        stopped = (messages.Quiesced(order.generation, it, now) for it in self.members)
        yield messages.NodeReport(order.generation, self.number, tuple(stopped), self._held)

    def _flush(self) -> Iterator[NodeProgress]:
        if progress := self._progress.flush():
            yield progress

    def _step_done(
        self, plan: Plan, step: int, now: float, member: Member, rank: int, replica: int
    ) -> StepDone:
        random, size = self._random, len(plan.whole_placement)
        began, ended = (random.gauss(at, JITTER_SECONDS) for at in (now - STEP_SECONDS, now))
        # torch's allocator counts in blocks of 512 bytes.
        outside, resting, peak = ((gib << 30) + 512 * random.getrandbits(19) for gib in (3, 30, 66))
        reading = MemoryReading(plan.generation, 3072, 85_029_158_912, outside, resting, peak)
        return StepDone(
            generation=plan.generation,
            member=member,
            replica=replica,
            step=step,
            step_metrics=messages.StepMetrics(
                loss=2.123456789012,
                grad_norm=0.3123456789012,
                tokens=25_165_824,
                sample_digest="204800000-204803071",
                learning_rate=7.123456789012e-5,
                samples=3072,
                flops=4.4123456789012e19,
                gpus=size,
                peak_flops=989e12,
            ),
            sharded_digest=None,
            replicated_digest=None,
            started_at=began,
            compute_seconds=ended - began,
            at=ended,
            awaited=rank in (0, size - 1),
            own_seconds=1.2e-3 * random.gauss(1, 0.01),
            peak_memory_bytes=peak,
            memory=reading if reads_memory(plan, step) else None,
        )


def reads_memory(plan: Plan, step: int) -> bool:
    """Return whether ranks read their GPU's memory, as they do after 2, 4, 8, ... steps."""
    return step > plan.resume_step and (step - plan.resume_step + 1).bit_count() == 1


def assign(plan: Plan, nodes: dict[int, SyntheticNode]) -> None:
    """Tell each node its ranks, and the ranks whose snapshots it holds."""
    assert not plan.guests
    for node in nodes.values():
        node.ranks, node.shards = [], []
    for place, member in plan.placement:
        number, rank = member.device.node, plan.megatron_rank(place)
        nodes[number].ranks.append((member, rank, place.replica))
        for holder in {number, plan.megatron.buddies.get(number, number)}:
            nodes[holder].shards.append(rank)
