"""What is known when a plan is made: the workers and what the survivors hold.

Pure. A `Situation` is the input of `elastic.planning.planner`. Its `Answers` are what the survivors
reported when they stopped. In a healthy job all workers report the same but for their place, so
answers are grouped by content as they arrive; a question about all workers then looks at one answer
of each group, and takes no longer in a larger job.

Three kinds of devices are avoided. A *quarantined* one has failed too often of late; it is kept
out, whatever process runs on it. A *leaving* one is to be given up soon: its worker is placed
nowhere, but hands over what it holds. Either is used all the same where there is no plan without
it, as it is worth more that the job goes on. A quarantined device is also used where there would be
a single copy of the state without it. Of a *degraded* one the hardware reports trouble, and it
still works: it leaves like the others, but only if its place does not stay empty. An *asked* one
leaves at the request of somebody who can wait: it stays if the job would end otherwise, and before
another one does.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, fields, replace
from operator import attrgetter

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.elastic.protocol.messages import Quiesced
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.session import StepProgress
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range

_HELD = attrgetter(*(each.name for each in fields(StepProgress) if each.name != "slot"))


@dataclass(frozen=True, slots=True)
class Situation:
    """What is known when a plan is made.

    `workers` are the ready processes by device; `answers` those of the processes that were running
    and are not gone; `history` the plans of this run by generation; `homes` the device that each
    place prefers; `replica_speeds` those of the replicas that have been measured; `checkpoint` is
    what can be gone back to. If there is a plan without them, `quarantined` devices take no part,
    and `leaving` ones only hand over what they hold; some of these are only `degraded`, others only
    `asked` to leave. `left_out` are the data steps that no step takes. `rollback` is why the job
    goes back to its `checkpoint`, whatever the workers hold. `checkpoint_sample` is the first
    sample behind the checkpoint, as a plan has it. `gathers`: the generation was announced for
    `elastic.planning.consolidation`. `guests_refused` says why a job on Megatron's own loop can
    have no guests any more, and `guests_paused` why it is to have none for now.

    `silent` are the members of the newest plan without an answer, and `idle` the workers that were
    not asked for one. Both follow from the rest, and are computed from all workers if they are
    None.
    """

    generation: int
    workers: Mapping[DeviceId, Member]
    answers: Answers
    history: Mapping[int, Plan]
    rendezvous: str
    homes: Mapping[Coordinate, DeviceId]
    replica_speeds: Mapping[int, ReplicaSpeed] = field(default_factory=dict)
    quarantined: frozenset[DeviceId] = frozenset()
    leaving: frozenset[DeviceId] = frozenset()
    degraded: frozenset[DeviceId] = frozenset()
    asked: frozenset[DeviceId] = frozenset()
    checkpoint: CheckpointId | None = None
    left_out: tuple[Range, ...] = ()
    rollback: str | None = None
    silent: Set[Member] | None = None
    idle: Collection[Member] | None = None
    checkpoint_sample: int | None = None
    gathers: bool = False
    guests_refused: str = ""
    guests_paused: str = ""

    @property
    def previous(self) -> Plan | None:
        """The newest plan."""
        return self.history[max(self.history)] if self.history else None

    @property
    def avoided(self) -> frozenset[DeviceId]:
        """The devices on which no worker is to be placed."""
        return self.quarantined | self.leaving

    @property
    def admitted(self) -> Mapping[DeviceId, Member]:
        """The workers that may have a place."""
        avoided = self.avoided
        if not avoided:
            return self.workers
        return {device: member for device, member in self.workers.items() if device not in avoided}

    def without_quarantine(self) -> Situation:
        """The same, with quarantined devices like all others."""
        return replace(self, quarantined=frozenset())

    def with_degraded(self) -> Situation:
        """The same, with degraded devices like all others."""
        return replace(self, leaving=self.leaving - self.degraded, degraded=frozenset())

    def with_asked(self) -> Situation:
        """The same, with degraded devices and those asked to leave like all others."""
        staying = self.degraded | self.asked
        return replace(
            self, leaving=self.leaving - staying, degraded=frozenset(), asked=frozenset()
        )

    def avoiding_less(self) -> Iterator[Situation]:
        """What to try, in this order, if there is no plan without the devices to be avoided."""
        if self.degraded:
            yield self.with_degraded()
        if self.asked:
            yield self.with_asked()
        if self.quarantined:
            yield self.with_asked().without_quarantine()
        if self.leaving:
            yield replace(self, leaving=frozenset())
        if self.quarantined and self.leaving:
            yield replace(self, quarantined=frozenset(), leaving=frozenset())


class Answers:
    """The survivors' answers; grows by one at a time.

    `by_member` has them all; `committed` the last step of each worker that holds state; `last_at`
    is when the last worker stopped (by the job's clock).
    """

    def __init__(self, answers: Iterable[Quiesced] = ()) -> None:
        self.by_member: dict[Member, Quiesced] = {}
        self.committed: dict[Member, int] = {}
        self.last_at = 0.0
        self._groups: dict[object, list[Quiesced]] = {}
        for answer in answers:
            self.add_answer(answer)

    def add_answer(self, answer: Quiesced, member: Member | None = None) -> None:
        """One more; of each worker the first one counts. `member` is the answer's, or its equal."""
        member = member or answer.member
        if member in self.by_member:
            return
        self.by_member[member] = answer
        self.last_at = max(self.last_at, answer.at)
        held = None
        if answer.step_progress is not None:
            held = _HELD(answer.step_progress)
            self.committed[member] = answer.step_progress.committed
        content = (held, answer.replica_groups_intact)
        self._groups.setdefault(content, []).append(answer)

    @property
    def groups(self) -> Collection[list[Quiesced]]:
        """The answers, grouped: those of a group differ in worker, slot and time alone."""
        return self._groups.values()
