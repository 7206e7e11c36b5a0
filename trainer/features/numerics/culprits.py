"""Narrows the suspects of a wrong result down to the GPU that first sent a wrong tensor.

A NaN shows in the checksums of a single run. A finite error shows only next to a right result. So
the suspects leave their checksums in the run directory, and whichever ranks then repeat their
microbatches compare them with their own. `judging.culprit` draws the conclusion in both cases.

A finite error is not traced if it is below 25% of its tensor's norm (400% with other dropout
masks), if it is only in a weight's gradient or in a guest, or if the loader yields other samples
the second time. No error is traced in a replayed CUDA graph, or if it first shows in the result of
a collective. All suspects are then removed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeVar

import msgspec

from everstep.elastic.planning.verdicts import TOLERANCES
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.ownership import CHECKSUMS, remove
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.interruption import in_background
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.numerics.judging.culprit import FirstWrong, find_culprit
from everstep.trainer.features.numerics.rerun_hooks.passes import Recorder, RepeatedRuns
from everstep.trainer.features.numerics.traces import Pass, first_difference, first_overflow
from everstep.trainer.hooks import hooks, repeatability
from everstep.trainer.votes.votes import Votes

OTHER_MASKS: Final = 1.0
"""The relative difference that other dropout masks may cause. Unrelated values differ by 1.4."""
STORAGE_SECONDS: Final = 8.0
"""How long a rank waits for the run directory. The step's hang timeout keeps running meanwhile."""
T = TypeVar("T")


class Suspects(NamedTuple):
    """The workers that may have computed a wrong result, and a clause on the evidence, or ""."""

    members: tuple[Member, ...]
    evidence: str


class Sender(NamedTuple):
    """The rank that recorded a trace of so many `tensors`."""

    device: str
    place: Coordinate
    """The first replica of its group (`RankContext.replica_groups`), its stage and its rank."""
    group_size: int
    tensors: int


class Sign(NamedTuple):
    """What the rank `reader` has found in so many `passes` of a trace."""

    sender: Sender
    first: FirstWrong
    reader: int
    passes: int


class _Stored(NamedTuple):
    sender: Sender
    step: int
    world_size: int
    trace: list[Pass]


def blame(signs: Iterable[Sign], suspects: tuple[Member, ...]) -> Suspects:
    """Return the one of `suspects` that was wrong first, or else all of them."""
    wrong = [sign for sign in signs if sign.first.number is not None]
    if not wrong:
        return _all_of(suspects, "the ranks sent each other nothing wrong")
    lengths = {(sign.sender.place[:2], sign.sender.tensors) for sign in wrong}
    if len(lengths) > len(dict(lengths)):
        return _all_of(suspects, "the ranks of a stage ran different collectives")
    # Several ranks may have read parts of one trace, and the earliest sign stays.
    wrong.sort(key=lambda sign: sign.first.number or 0, reverse=True)
    place = find_culprit({sign.sender.place: sign.first for sign in wrong})
    devices = {sign.sender.device for sign in wrong if sign.sender.place == place}
    if found := tuple(member for member in suspects if str(member.device) in devices):
        return Suspects(found, f"{found[0].device} was the first to send a wrong tensor")
    return _all_of(suspects, "no rank was clearly the first to send a wrong tensor")


def of_whole_groups(signs: Collection[Sign]) -> list[Sign]:
    """Drop the signs of each group whose ranks were not all compared on equally many passes."""
    groups = defaultdict[int, Counter[Sender]](Counter)
    for sign in signs:
        groups[sign.sender.place.replica][sign.sender] += sign.passes
    even = {number: len(each) for number, each in groups.items() if len({*each.values()}) == 1}
    return [it for it in signs if even.get(it.sender.place.replica) == it.sender.group_size]


def _all_of(suspects: tuple[Member, ...], why: str) -> Suspects:
    count = len(suspects)
    return Suspects(suspects, f"{count} GPUs remain suspect, because {why}" if count > 1 else "")


class Culprits:
    """One rank's part in the search. All ranks of its world must call the methods together."""

    def __init__(self, assignment: RankContext, watch: RankMonitor, votes: Votes) -> None:
        self._assignment = assignment
        self._watch = watch
        self._votes = votes
        plan = assignment.plan
        place = assignment.place
        context = assignment.config.megatron.context
        replicas = assignment.guest.replicas if assignment.guest else plan.full_tp_replicas
        self.recorder = Recorder(replicas.index(place.replica) // context, len(replicas) // context)
        self._root = assignment.logs / "checksums"
        self._group = next(it for it in assignment.replica_groups if place.replica in it)
        within = self._group.index(place.replica)
        self._folder = self._root / f"stage{place.stage}-tp{place.slot}-replica{within}"
        """The traces of the ranks that have the same part of the model as this one."""
        rerun = plan.pending_rerun
        hooks.attach(RepeatedRuns(self.recorder, lambda: bool(rerun and rerun.step == watch.step)))

    def narrow(self, kind: AnomalyKind, seen_on: tuple[Member, ...]) -> Suspects:
        """Return the GPUs without which to repeat a step that was wrong again on `seen_on`."""
        trace = self.recorder.trace
        is_finite = kind not in (AnomalyKind.NAN, AnomalyKind.INF)
        first = FirstWrong(None) if is_finite else first_overflow(trace)
        own = Sign(self._sender(), first, self._assignment.rank, len(trace))
        signs, why = self._gather([] if first.number is None else [own])
        # A NaN that no rank has sent is where it was seen, as in the gradient of one weight.
        suspects = self._with_peers(seen_on) if is_finite or signs else seen_on
        found = _all_of(suspects, why) if why else blame(signs, suspects)
        if len(found.members) > 1 and not why:
            self._store(found.members)
        return found._replace(evidence="") if is_finite else found

    def confirm(self, suspects: tuple[Member, ...]) -> Suspects:
        """Return the GPUs to remove, after the step has passed without the `suspects`."""
        if len(suspects) == 1:
            return Suspects(suspects, "")
        signs, why = self._gather(self._compare())
        self._clear()
        if not (why or (signs := of_whole_groups(signs))):
            why = f"they ran at reduced TP, or left no checksums in {self._root} for other nodes"
        return _all_of(suspects, why) if why else blame(signs, suspects)

    def _sender(self) -> Sender:
        assignment = self._assignment
        plan = self._assignment.plan
        place = self._assignment.place
        return Sender(
            str(assignment.spec.member.device),
            Coordinate(self._group[0], place.stage, assignment.rank),
            sum(len(plan.rows[replica]) for replica in self._group),
            sum(len(each.is_foreign) for each in self.recorder.trace),
        )

    def _with_peers(self, members: tuple[Member, ...]) -> tuple[Member, ...]:
        """Return all workers whose errors can reach `members` before the gradients are reduced."""
        plan = self._assignment.plan
        given = set(members)
        own = {place.replica for place, member in plan.placement if member in given}
        groups = filter(own.intersection, self._assignment.replica_groups)
        return tuple(it.member for group in groups for each in group for it in plan.rows[each])

    def _gather(self, own: Iterable[Sign]) -> tuple[list[Sign], str]:
        """Return the signs of all ranks, and why they cannot be trusted, or ""."""
        why = self.recorder.why_incomplete
        if self._assignment.config.megatron.modules:
            why = "the modules of a MIMO model have different layouts"
        flags = [msgspec.json.encode(each).decode() for each in ([why] if why else own)]
        agreed = sorted(self._votes.cast("culprit", flags).result().flags)
        found = [*map(msgspec.json.Decoder(Sign | str).decode, agreed)]
        reasons = (each for each in found if isinstance(each, str))
        return [each for each in found if isinstance(each, Sign)], next(reasons, "")

    def _store(self, suspects: tuple[Member, ...]) -> None:
        assignment = self._assignment
        trace = self.recorder.trace
        self._clear()
        self._votes.cast("checksums cleared").result()
        if assignment.spec.member in suspects and not assignment.guest:
            stored = _Stored(self._sender(), self._watch.step, assignment.world_size, trace)
            self._try_storage(partial(self._write, stored))
        # The first report of the anomaly ends all ranks.
        self._votes.cast("checksums stored").result()

    def _compare(self) -> Iterator[Sign]:
        """Yield a sign for each stored trace with passes that this rank has just repeated."""
        assignment = self._assignment
        right = self.recorder.trace
        repeated = {it.id for it in right}
        rounding = TOLERANCES[repeatability.precision()].grad_norm
        for sender, step, world_size, trace in self._try_storage(self._read) or ():
            if step == self._watch.step and (passes := sum(it.id in repeated for it in trace)):
                is_random = self.recorder.is_random and world_size != assignment.world_size
                first = first_difference(trace, right, OTHER_MASKS if is_random else rounding)
                yield Sign(sender, first, assignment.rank, passes)

    def _write(self, stored: _Stored) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / f"rank{self._assignment.rank}").write_bytes(msgspec.msgpack.encode(stored))

    def _read(self) -> list[_Stored]:
        files = self._folder.iterdir()
        return [msgspec.msgpack.decode(file.read_bytes(), type=_Stored) for file in files]

    def _clear(self) -> None:
        if self._assignment.rank == 0:
            self._try_storage(partial(remove, self._assignment.logs, CHECKSUMS))

    def _try_storage(self, work: Callable[[], T]) -> T | None:
        """Return None if `work` fails or stalls. `confirm` then reports missing checksums."""
        future = in_background(work, "checksums")
        self._watch.interruption.wait(future, seconds=STORAGE_SECONDS)
        with suppress(OSError, msgspec.DecodeError):
            return future.result() if future.done() else None
        return None
