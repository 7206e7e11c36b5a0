"""Step reports of all ranks -> one line a committed step.

Pure. Every rank reports every step it commits, but only some of the reports come at once, and the
last ones of a rank that dies may never come. The figures of a step are equal on all ranks, so any
one report gives them, and the line is due once two ranks have reported at once: the first and the
last, as no single failure takes both. The weights digest of a replica is the sum of its slots'
parts, so a step with digests needs the reports of all ranks. Otherwise a line is due with the next
step's: a rank that died right after its commit leaves its replica's digest unknown for that step,
and the others' digests stand.

A figure that the trainer computes is a field of `StepMetrics`, which is written as it is; one that
follows from the reports of all ranks is a field of `StepLine`.

Until its line is due, a report is in memory only. So each comes with its revision in the store, and
a successor begins to read before the oldest that waits.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter, itemgetter
from statistics import median
from typing import Any

import msgspec
from msgspec.structs import asdict

from everstep.elastic.protocol.messages import StepDone, StepMetrics
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.speed import speed_of

DIGEST_MODULUS = 1 << 64
OPTIONAL = ("samples", "first_sample", "stage", "flops", "gpus", "peak_flops", "peak_memory_bytes")
"""Fields that a line has only if they are known."""


DiscardedSteps = tuple[tuple[int, int], ...]
"""The generations that went back to a checkpoint, each with the first step that it took again."""


def is_void(generation: int, step: int, discarded: DiscardedSteps) -> bool:
    """Whether `step`, as `generation` committed it, was taken again later."""
    return any(generation < later and step >= first for later, first in discarded)


class StepLine(msgspec.Struct, frozen=True):
    """A line of steps.jsonl: what is written of a committed step.

    `seconds` are those since the commit of the step before, recoveries between them included, on
    one rank that reported both, if any did; `samples_per_second` is the whole batch over them, None
    where no time passed on the clock. `data_seconds` is the longest that a rank of those that
    reported at once waited for data. `at` is when the last rank committed it of those that
    reported, by the job's clock.
    `degrees` are active slots per replica and per stage. `valid_seconds` is the longest that such a
    rank spent on validation. `slowest` is the replica whose forward and backward took longest, and
    that time over the median of its peers, by the newest report of each. Peers have the same degree
    and as many samples. It is None if no replica has a peer,
    and under Megatron's loop, whose steps end on all replicas at once. There, training stood still
    for `save_seconds` before the step, to save a checkpoint. `peak_memory_bytes` is the highest
    that any rank has reported in the step's generation so far.
    """

    step: int
    generation: int
    figures: StepMetrics
    weights_digest: str | None
    seconds: float
    samples_per_second: float | None
    data_seconds: float
    degrees: tuple[tuple[int, ...], ...]
    at: float
    valid_seconds: float = 0.0
    slowest: tuple[int, float] | None = None
    save_seconds: float = 0.0
    peak_memory_bytes: int | None = None

    def entry(self) -> dict[str, Any]:
        """The fields as they are written, in order: those of the figures stand in their place."""
        entry: dict[str, Any] = {}
        for name, value in asdict(self).items():
            entry |= asdict(value) if isinstance(value, StepMetrics) else {name: value}
        rates = speed_of([entry])._asdict()
        rare = {name: entry.pop(name) for name in OPTIONAL}
        rare |= {
            name: rates[name] for name in ("tokens_per_second_per_gpu", "tflops_per_gpu", "mfu")
        }
        rare["save_seconds"] = entry.pop("save_seconds") or None
        rare["metrics"] = dict(entry.pop("metrics")) or None
        return entry | {name: value for name, value in rare.items() if value is not None}


@dataclass(frozen=True, slots=True)
class CommittedStep:
    """The line of a step, and what the journal needs to know beside it.

    `replica_digests` are those of the replicas that reported completely. `since` is the revision of
    the first report.
    """

    line: StepLine
    replica_digests: tuple[tuple[int, str], ...]
    since: int

    @property
    def replicas_equal(self) -> bool | None:
        """Whether all digests known agree; None where none is known."""
        digests = {digest for _, digest in self.replica_digests}
        return len(digests) == 1 if digests else None


class StepAssembler:
    """Collects reports; `add_report` and `flush` return the steps whose lines became due, in order.

    Reports of steps whose lines came out, or that are not after `after`, are dropped; so are late
    ones of steps that a later generation takes again, as the job went back to a checkpoint.
    """

    def __init__(
        self, plans: Mapping[int, Plan], after: int = -1, discarded: DiscardedSteps = ()
    ) -> None:
        self.discarded = discarded
        self._plans = plans
        self._after = after
        self._reports: dict[int, dict[Member, StepDone]] = {}
        # The controller may forget a plan while a step of its generation waits.
        self._step_plans: dict[int, dict[int, Plan]] = {}
        self._since: dict[int, int] = {}
        # When each rank that reported the last step committed it.
        self._committed_at: dict[Member, float] = {}
        # By replica: generation, step and seconds of computing, also from reports that come late.
        self._computed: dict[int, tuple[int, int, float]] = {}
        # The newest generation and its fullest rank's bytes, also from reports that come late.
        self._fullest = (0, 0)

    @property
    def waits_since(self) -> int | None:
        """The revision of the oldest report whose line is not due yet; None: there is none."""
        return min(self._since.values(), default=None)

    def add_report(self, report: StepDone, revision: int = 0) -> list[CommittedStep]:
        """Add one report, which the store has had since `revision`."""
        computed = report.generation, report.step, report.compute_seconds
        self._computed[report.replica] = max(computed, self._computed.get(report.replica, computed))
        self._fullest = max(self._fullest, (report.generation, report.peak_memory_bytes or 0))
        if report.step <= self._after or (plan := self._plan_of(report)) is None:
            return []
        if report.is_of_guest(plan) or is_void(report.generation, report.step, self.discarded):
            return []
        self._reports.setdefault(report.step, {})[report.member] = report
        plans = self._step_plans.setdefault(report.step, {})
        plans[report.generation] = plan
        self._since.setdefault(report.step, revision)
        return self._assemble(report.step) if self._is_due(report.step) else []

    def discard_steps(self, generation: int, step: int) -> tuple[list[CommittedStep], int]:
        """`generation` takes `step` and all after it again.

        Returns the earlier steps whose lines were not due yet, and how many steps are void.
        """
        self.discarded = (*self.discarded, (generation, step))
        void = max(0, max(self._after, *self._reports, step - 1) + 1 - step)
        earlier = self._assemble(step - 1) if any(each < step for each in self._reports) else []
        for each in list(self._reports):
            del self._reports[each], self._step_plans[each], self._since[each]
        self._after = min(self._after, step - 1)
        return earlier, void

    def flush(self) -> list[CommittedStep]:
        """The job is over: everything that is left."""
        return self._assemble(max(self._reports)) if self._reports else []

    def _plan_of(self, report: StepDone) -> Plan | None:
        """The plan of a step. A snapshot brings steps along whose plan may be forgotten, or be of
        an earlier start of the job; the oldest plan that loads it stands in for that."""
        if report.generation in self._plans:
            return self._plans[report.generation]
        later = (self._plans[each] for each in sorted(self._plans) if each > report.generation)
        return next((p for p in later if p.snapshots and report.step < p.resume_step), None)

    def _is_due(self, step: int) -> bool:
        reports, plans = self._reports[step], self._step_plans[step]
        newest = next(reversed(reports.values()))
        if newest.awaited and newest.sharded_digest is None:
            at_once = (each for each in reports.values() if each.awaited)
            if sum(each.generation == newest.generation for each in at_once) > 1:
                return True
        # Looked at closely only where their number says that it may be worth it.
        if len(reports) < len(plans[newest.generation].whole_placement):
            return False
        generation = max(map(attrgetter("generation"), reports.values()))
        return all(member in reports for _, member in plans[generation].whole_placement)

    def _assemble(self, up_to: int) -> list[CommittedStep]:
        due = sorted(step for step in self._reports if step <= up_to)
        self._after = max(self._after, up_to)
        return [self._assembled(step, list(self._reports.pop(step).values())) for step in due]

    def _assembled(self, step: int, reports: Sequence[StepDone]) -> CommittedStep:
        generation = max(report.generation for report in reports)
        plan = self._step_plans.pop(step)[generation]
        # A rank that died may have reported an attempt that was dropped and redone.
        valid = [report for report in reports if report.generation == generation]
        first = valid[0]
        digests = _with_experts(plan, reports, _replica_digests(plan, reports))
        seconds = self._seconds(valid)
        samples = first.figures.samples or sum(plan.batch_split)
        peaks = [report.peak_memory_bytes or 0 for report in valid]
        peaks += [self._fullest[1]] if self._fullest[0] == generation else []
        line = StepLine(
            step=step,
            generation=generation,
            figures=first.figures,
            weights_digest=digests[0][1] if digests else None,
            seconds=seconds,
            samples_per_second=samples / seconds if seconds > 0 else None,
            data_seconds=max(report.data_seconds for report in valid),
            degrees=plan.degrees(),
            at=max(report.at for report in reports),
            valid_seconds=max(report.valid_seconds for report in valid),
            slowest=self._slowest(plan) if plan.snapshots is None else None,
            save_seconds=max(report.save_seconds for report in valid),
            peak_memory_bytes=max(peaks) or None,
        )
        return CommittedStep(line, digests, self._since.pop(step))

    def _slowest(self, plan: Plan) -> tuple[int, float] | None:
        # After a failure a healthy replica takes longest because it has more samples. So replicas
        # are compared only with those that have the same degree and as many samples.
        peers: defaultdict[tuple[int, int], list[tuple[float, int]]] = defaultdict(list)
        for each, samples in zip(plan.layout.replicas, plan.batch_split, strict=True):
            generation, _, seconds = self._computed.get(each.replica, (0, 0, 0.0))
            if generation == plan.generation and seconds > 0:
                peers[each.degree, samples].append((seconds, each.replica))
        found = []
        for *others, (longest, replica) in map(sorted, peers.values()):
            if others:
                found.append((replica, round(longest / median(each for each, _ in others), 3)))
        return max(found, key=itemgetter(1), default=None)

    def _seconds(self, reports: Sequence[StepDone]) -> float:
        """Seconds since the commit of the step before; of the first step, since it began."""
        before, self._committed_at = self._committed_at, {each.member: each.at for each in reports}
        # Two times of one host, as the clocks of others may differ, unless nobody has both.
        if not before:
            first = min(reports, key=attrgetter("member"))
            return first.at - first.started_at
        if both := before.keys() & self._committed_at.keys():
            member = min(both)
            return self._committed_at[member] - before[member]
        return max(0.0, max(self._committed_at.values()) - max(before.values()))


def _replica_digests(plan: Plan, reports: Sequence[StepDone]) -> tuple[tuple[int, str], ...]:
    """Digest per replica all of whose slots reported theirs and agree on the replicated tensors.

    With a sharded optimizer, that of each optimizer instance instead: owners are the first.
    """
    found: list[tuple[int, str]] = []
    by_member = {report.member: report for report in reports if report.sharded_digest is not None}
    if plan.holders:
        return _copy_digests(plan, by_member)
    for replica, mates in plan.rows.items() if by_member else ():
        parts = {a.coordinate: by_member.get(a.member) for a in mates}
        sharded = [
            part.sharded_digest
            for part in parts.values()
            if part is not None and part.sharded_digest is not None
        ]
        if len(sharded) < len(mates):
            continue
        replicated = {
            (place.stage, part.replicated_digest) for place, part in parts.items() if part
        }
        if len(replicated) > plan.stages:
            # Slots of one stage hold different norms: no digest can be right.
            found.append((replica, "differs-within-replica"))
            continue
        total = (sum(sharded) + sum(digest or 0 for _, digest in replicated)) % DIGEST_MODULUS
        found.append((replica, f"{total:016x}"))
    return tuple(found)


def _with_experts(
    plan: Plan, reports: Sequence[StepDone], dense: tuple[tuple[int, str], ...]
) -> tuple[tuple[int, str], ...]:
    """The digests of the whole model, where teams own its experts. A copy of these that differs
    from the first one gives a further digest."""
    if not dense or plan.experts is None or any(each.startswith("differs") for _, each in dense):
        return dense
    by_member = {report.member: report.expert_digests for report in reports}
    found: defaultdict[tuple[int, int, int], list[int]] = defaultdict(list)
    for place, member in plan.placement:
        held = zip(plan.experts.held[place.slot_ref], by_member.get(member, ()), strict=False)
        for (ep_group, slot), digest in held:
            found[ep_group, place.stage, slot].append(digest)
    # Where a report is missing a mirror's stands for it; without one its team has no copy here.
    copies = [
        sum(each[copy % len(each)] for each in parts) % DIGEST_MODULUS
        for ep_group in plan.experts.layout.replicas
        if all(
            parts := [
                found[ep_group.replica, s, n] for s in range(plan.stages) for n in ep_group.active
            ]
        )
        for copy in range(max(map(len, parts)))
    ]
    return tuple(
        (number, f"{(int(digest, 16) + experts) % DIGEST_MODULUS:016x}")
        for turn, experts in enumerate(dict.fromkeys(copies))
        for number, digest in (dense[:1] if turn else dense)
    )


def _copy_digests(plan: Plan, by_member: Mapping[Member, StepDone]) -> tuple[tuple[int, str], ...]:
    reports = [(place, by_member.get(member)) for place, member in plan.placement]
    known = [(place.stage, report) for place, report in reports if report is not None]
    if len(known) < len(reports):
        return ()
    replicated = {(stage, report.replicated_digest) for stage, report in known}
    if len(replicated) > plan.stages:
        return ((0, "differs-within-replica"),)
    whole = sum(digest or 0 for _, digest in replicated)
    own = {place: report.sharded_digest or 0 for place, report in reports if report is not None}
    copies = (
        sum(own[place] for replica in instance for place, _ in plan.rows[replica])
        for instance in zip(*plan.holders, strict=True)
    )
    return tuple((n, f"{(each + whole) % DIGEST_MODULUS:016x}") for n, each in enumerate(copies))
