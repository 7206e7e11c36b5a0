"""The oracle's record of a simulated run, which all of its checks read."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import pieces
from avoidance import Avoidance
from clock import Clock
from pieces import Piece, mix
from saves_oracle import SavesOracle
from sim_clocks import SKEW_SECONDS
from sim_disk import SimDisk
from sim_location import SimLocation
from sim_worker import SimWorker

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.journal.entry import EntryId
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

EXCUSE_SECONDS = 12.0
"""So long after a disturbance a worker that works may still be taken for one that hangs."""


class OracleState:
    """The state that the oracle has observed so far.

    `calm_at` is when the last disturbance of store, network or agents ends; `journaled` are the
    entries that leaders wrote. Until `result_lost_until`, or until all groups are to be aborted,
    somebody may wait for a result that is lost, longer than a leader waits for answers.
    """

    def __init__(
        self,
        clock: Clock,
        disk: SimDisk,
        shape: JobShape,
        location: SimLocation,
        checkpoints: CheckpointConfig,
    ) -> None:
        self._disk = disk
        self.calm_at = self.result_lost_until = 0.0
        self.plans: dict[int, Plan] = {}
        self._returns: dict[int, Plan] = {}
        self.journaled: set[EntryId] = set()
        # By step: its samples when it was last prepared for; by generation, where it ended.
        self.sizes: dict[int, int] = {}
        self._ends: dict[int, dict[int, int]] = {-1: {0: 0}}
        self.announcements: set[int] = set()
        self.avoidance = Avoidance(clock, shape)
        self.saves = SavesOracle(clock, location, shape, checkpoints, self.reference)
        self._clock = clock
        self._shape = shape
        self._pieces = pieces.pieces_of(shape)
        self._reference = [
            {
                (stage, piece): pieces.initial(piece, stage)
                for stage in range(shape.stages)
                for piece in self._pieces
            }
        ]
        self._committed: dict[Member, int] = {}
        # Ever, also in a history that was given up.
        self._furthest = -1
        self._committed_in: dict[int, int] = {}
        self._prepared: dict[tuple[int, int], dict[Member, tuple[int, ...]]] = {}
        self._whole: set[tuple[int, int]] = set()
        self._announced = 1
        self._whole_plan = 0
        self._intended: dict[tuple[str, int], Plan] = {}
        self._leader: str | None = None
        # The newest step that was committed when a leader began and could not read the files.
        self._unread = -1
        self._failed: dict[Member, int] = {}
        self._lost: dict[Member, int] = {}
        self._torn: dict[Member, int] = {}
        self._answered: dict[tuple[int, Member], int] = {}
        self._processes: dict[Member, SimWorker] = {}
        # Workers that are to be killed although they work, as they do so wrongly.
        self._wrong: set[Member] = set()
        self._has_ended = False
        self._stopped: set[Member] = set()
        self._lines: dict[int, int] = {}
        self._lost_devices: dict[tuple[DeviceId, int], int | None] = {}

    def exists(self, worker: SimWorker) -> None:
        """A process was started."""
        member = worker.member
        heals_at = self._lost_devices.get((member.device, member.life), -1)
        self._clock.check(
            heals_at is not None and heals_at <= self._furthest,
            "%s starts, but its device is lost until step %s",
            *(member, heals_at),
        )
        self._processes[member] = worker

    def lost(self, member: Member, heals_at: int | None) -> None:
        """The device of `member` is lost, for its agent's life or until a step is reported."""
        self._lost_devices[member.device, member.life] = heals_at

    @property
    def restores(self) -> int:
        """How often the job went back."""
        return len(self._returns)

    def _is_excused(self, worker: SimWorker) -> bool:
        return self._clock.now < max(worker.excused_until, self.calm_at + EXCUSE_SECONDS)

    def _is_batch(self, samples: int) -> bool:
        full = self._shape.global_batch_size
        return full * (1 - self._shape.batch_tolerance) <= samples <= full

    def took(self, what: str, seconds: float) -> None:
        """A duration in the run's files: something took `seconds`."""
        # Of times on two hosts, each may be wrong by as much as wall clocks differ.
        possible = -SKEW_SECONDS <= seconds <= self._clock.now + SKEW_SECONDS
        self._clock.check(possible, "%s is said to have taken %.1f s", what, seconds)

    def reference(self, done: int) -> dict[tuple[int, Piece], int]:
        """What all values should be after so many steps, by stage and piece."""
        while len(self._reference) <= done:
            step, size = len(self._reference) - 1, self._shape.global_batch_size
            last = self._reference[-1]
            self._reference.append({p: mix(v, step, size) for p, v in last.items()})
        return self._reference[done]

    def _is_held(self, layout: int, workers: Sequence[SimWorker]) -> bool:
        """Whether all state is held in the layout of that generation, of the newest step."""
        held: set[tuple[int, Piece]] = set()
        newest = -1
        for worker in workers:
            if layout == worker.machine.layout_generation:
                held |= {(worker.held_at.stage, piece) for piece in worker.values}
            elif layout == worker.machine.pending_generation:
                held |= {(worker.pending_at.stage, piece) for piece in worker.pending or ()}
            else:
                continue
            newest = max(newest, newest_decided_step(worker))
        return held == set(self._reference[0]) and newest == max(map(newest_decided_step, workers))


def held_layouts(workers: Iterable[SimWorker], since: int) -> set[int]:
    """The generations of whose layout some worker holds state, from `since` on."""
    machines = [worker.machine for worker in workers]
    layouts = {m.layout_generation for m in machines} | {m.pending_generation for m in machines}
    return {layout for layout in layouts - {0} if layout >= since}


def newest_decided_step(worker: SimWorker) -> int:
    """The newest step that this worker knows to be decided."""
    return max(worker.machine.session.committed, worker.machine.session.voted)
