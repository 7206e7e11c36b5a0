"""Decides what a run of a suspect step proves. This module is pure.

A suspect step runs again on the same GPUs, and then without those that may have caused its result.
These reruns start from a snapshot, and follow the one that Megatron makes for its own checks. The
data is to blame only once no single GPU can explain all runs, and then the user's `Policy` decides.

A result that is gone in its rerun counts against a GPU only if the job has passed a `control`. But
a GPU that is always wrong fails that too, so three wrong runs in a row need none. The last of them
starts from the same snapshot as the run on other GPUs, so a recovery has reset both alike.

In each of the two tables, the first row that applies gives the verdict.

Fewer replicas round differently, so a job without a policy repeats a `correct` step once more on
all GPUs, and keeps torchrun's bits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final, NamedTuple

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy, WrongRun
from everstep.elastic.protocol.plan import PendingRerun
from everstep.elastic.protocol.topology import Member
from everstep.trainer.megatron_loop.adapter.reruns.machine import Finding
from everstep.trainer.megatron_loop.reruns.control import Control
from everstep.trainer.megatron_loop.reruns.replica_results import ReplicaResult
from everstep.trainer.numerics.backoff import HUGE_RISE, LARGE_RISE
from everstep.trainer.numerics.loss_curve import Reading

NOT_FINITE: Final = (AnomalyKind.NAN, AnomalyKind.INF)
NORM_STANDS_OUT: Final = 1.5
"""The factor by which a replica's gradient norm must exceed all others to make it a suspect."""
BEYOND_ROUNDING: Final = 4.0
"""The factor between two spikes from the same state that no nondeterministic kernel explains."""
BEYOND_DROPOUT: Final = 20.0
"""The same for two runs with other random numbers."""
MAX_FAILURES: Final = 16
"""The number of wrong runs after which the diagnosis of a step is given up."""


class RerunVerdict(NamedTuple):
    """The diagnosis and remedy for a NaN or a spike.

    `reason` is a clause for the log message, where it follows what was seen.
    """

    diagnosis: Diagnosis
    remedy: Remedy
    suspects: tuple[Member, ...]
    reason: str

    @property
    def stops_ranks(self) -> bool:
        """Whether the ranks abandon the step, and wait for another plan."""
        return self.remedy not in (Remedy.CONTINUE, Remedy.FENCE)

    def after(self, seen: str) -> RerunVerdict:
        """Return this verdict with a reason that begins with what was `seen`."""
        return self._replace(reason=f"{seen}; {self.reason}")


class Run(NamedTuple):
    """One run of a step, on which all ranks agree. `kind` is None if its result is normal."""

    kind: AnomalyKind | None
    replicas: Sequence[ReplicaResult]
    reading: Reading | None = None
    """The loss and the gradient norm, unless Megatron's checks have ended the step before them."""
    finding: Finding = Finding.PASSED
    rejecting: tuple[Member, ...] = ()
    """The workers on which these checks failed."""
    control: Control = Control()
    takes_snapshots: bool = True
    knows_history: bool = True
    """Whether Megatron's spike checks still have the values of earlier steps to compare with."""
    may_vary: bool = False
    """Whether each recovery may give the step other samples or random numbers."""
    has_doubtful_data: bool = False
    """The same, even if a control has passed. A loader may be exact only at some positions."""

    @property
    def is_huge(self) -> bool:
        """Whether a wrong result is far beyond the usual spikes."""
        return self.reading is None or max(self.reading.rise) >= HUGE_RISE

    @property
    def sources(self) -> tuple[Member, ...] | None:
        """The workers of which one explains the result, () if it takes several, or None."""
        if self.reading is not None:
            return _source_of(self.reading, self.replicas)
        if self.finding is Finding.REPEATED:
            # The checksums of Megatron's rerun show where they got it from.
            return self.rejecting
        rejecting = set(self.rejecting)
        groups = (it.members for it in self.replicas if not rejecting.isdisjoint(it.members))
        return tuple(member for group in groups for member in group)

    @property
    def seen(self) -> WrongRun | None:
        """What the step's later runs need to know of this one, if it is wrong."""
        if self.kind is None:
            return None
        if self.reading is None:
            return WrongRun()
        sources = self.sources
        devices = None if sources is None else tuple(member.device for member in sources)
        loss, norm = (it if math.isfinite(it) else 0.0 for it in self.reading.point[1:])
        return WrongRun(devices, loss, norm, is_rejected=False, is_huge=self.is_huge)


@dataclass(frozen=True)
class _Case:
    """A `run`, compared with the earlier one for which the controller has ordered this `rerun`."""

    run: Run
    rerun: PendingRerun

    @property
    def _changes(self) -> list[float]:
        """The factors by which the loss and the gradient norm have grown, as far as known."""
        was_finite = self.rerun.kind not in NOT_FINITE
        if was_finite == (self.run.kind in NOT_FINITE):
            return [math.inf if was_finite else 0.0]
        if self.run.reading is None:
            return []
        old = self.rerun.seen
        new = self.run.reading.point
        # A loss that may be negative has no meaningful ratio.
        pairs = (new.loss, old.loss), (new.grad_norm, old.grad_norm)
        return [now / before for now, before in pairs if now > 0 and before > 0]

    @property
    def is_exact(self) -> bool:
        """Whether both runs had the same weights, samples and random numbers."""
        if not self.rerun.has_same_layout:
            return False
        if self.run.control.leaves_same_state(self.rerun.step):
            return True
        return self.rerun.has_same_weights and not self.run.may_vary

    @property
    def _tolerance(self) -> float:
        return BEYOND_ROUNDING if self.is_exact else BEYOND_DROPOUT

    @property
    def is_far_worse(self) -> bool:
        return any(change > self._tolerance for change in self._changes)

    @property
    def is_far_better(self) -> bool:
        is_lower = any(change < 1 / self._tolerance for change in self._changes)
        return is_lower and not self.is_far_worse

    @property
    def has_improved(self) -> bool:
        """Whether the worst is gone, and not just smaller by chance while other suspects ran."""
        return self.is_far_better and not (self.run.is_huge and self.untested())

    @property
    def differs(self) -> bool:
        """Whether this run is wrong in a way of its own."""
        return self.run.finding is Finding.TRANSIENT or self.is_far_worse or self.is_far_better

    @property
    def is_borderline(self) -> bool:
        reading = self.run.reading
        return reading is not None and reading.is_borderline and not self.is_far_better

    @property
    def lacks_history(self) -> bool:
        """Whether the check that found a spike has nothing to compare its rerun with."""
        if self.run.knows_history or self.rerun.kind in NOT_FINITE:
            return False
        reading = self.run.reading
        return self.rerun.seen.is_rejected or reading is None or reading.bounds is None

    @property
    def has_overflowed(self) -> bool:
        reading = self.run.reading
        return reading is not None and not math.isfinite(reading.point.grad_norm)

    @property
    def doubts_layout(self) -> bool:
        """Whether other random numbers explain a better result as well as other GPUs do."""
        return self.rerun.lacks_control and not self.run.control.has_passed

    @property
    def is_layout_likelier(self) -> bool:
        """Whether it takes several faulty GPUs to explain what other random numbers explain too."""
        is_alike = self.rerun.has_same_layout or self.run.control.has_passed
        return self.rerun.seen.sources == () and not is_alike

    @property
    def may_be_chance(self) -> bool:
        """Whether other samples have an ordinary spike too, on GPUs that are not always wrong."""
        has_failed_control = self.run.control.has_passed is False
        return has_failed_control and not (self.run.is_huge or self.has_tried_to_move)

    @property
    def needs_third_run(self) -> bool:
        """Whether the next recovery alone might end an error that has now come twice."""
        control = self.run.control
        if self.has_tried_to_move or (control.is_repeatable and not self.run.has_doubtful_data):
            return False
        # These two follow a wrong run that `failures` does not count.
        if self.rerun.is_counted or control.is_at(self.rerun.step):
            return False
        # Without snapshots, this run and the next begin at the same checkpoint anyway.
        return self.rerun.failures == 1 and self.run.takes_snapshots

    @property
    def has_tried_to_move(self) -> bool:
        return self.rerun.has_moved if self.rerun.is_control else self.rerun.tests_gpus

    def absent(self) -> tuple[Member, ...]:
        return self.rerun.suspects

    def earlier_sources(self) -> tuple[Member, ...]:
        devices = set(self.rerun.seen.sources or ())
        return self.rerun.suspects or tuple(it for it in self._members() if it.device in devices)

    def sources(self) -> tuple[Member, ...]:
        sources = self.run.sources
        return self._members() if sources is None else sources

    def untested(self) -> tuple[Member, ...]:
        """Return the workers that may have caused both this run's error and the earlier ones."""
        devices = set(self.rerun.untested)
        sources = set(self.sources())
        groups = (it.members for it in self.run.replicas if not sources.isdisjoint(it.members))
        return tuple(member for group in groups for member in group if member.device in devices)

    def _members(self) -> tuple[Member, ...]:
        return tuple(member for replica in self.run.replicas for member in replica.members)


class _Row(NamedTuple):
    applies: Callable[[_Case], object]
    diagnosis: Diagnosis
    remedy: Remedy
    reason: str
    suspects: Callable[[_Case], tuple[Member, ...]] = lambda _: ()


_OTHER_MASKS: Final = "fewer replicas may draw other random numbers, so the suspects try these too"

_IF_NORMAL: Final = (
    _Row(
        lambda case: case.has_overflowed,
        Diagnosis.UNDECIDED,
        Remedy.CONTINUE,
        "Megatron skipped the rerun's update, so there is nothing to compare",
    ),
    _Row(
        lambda case: case.lacks_history,
        Diagnosis.UNDECIDED,
        Remedy.CONTINUE,
        "the result cannot be checked again, because no snapshot had earlier values",
    ),
    _Row(
        lambda case: case.is_borderline and case.rerun.has_moved,
        Diagnosis.CORRECT,
        Remedy.CONTINUE,
        "it was nearly a spike on other GPUs too",
    ),
    _Row(
        lambda case: case.is_borderline or case.rerun.is_settled,
        Diagnosis.UNDECIDED,
        Remedy.CONTINUE,
        "the rerun was nearly a spike too, so rounding may explain the difference",
    ),
    _Row(lambda case: case.doubts_layout, Diagnosis.UNDECIDED, Remedy.REDO, _OTHER_MASKS),
    _Row(
        lambda case: case.rerun.has_moved and case.is_layout_likelier,
        Diagnosis.UNDECIDED,
        Remedy.CONTINUE,
        "it was wrong in several replicas, and fewer replicas may have drawn other random numbers",
    ),
    _Row(
        lambda case: case.rerun.has_moved and not case.rerun.untested,
        Diagnosis.PERSISTENT,
        Remedy.FENCE,
        "the result was wrong twice on the same GPUs, and correct on other GPUs",
        _Case.absent,
    ),
    _Row(
        lambda case: case.rerun.has_moved,
        Diagnosis.PERSISTENT,
        Remedy.CONTINUE,
        "the result was wrong twice on the same GPUs, and correct without some of them",
        _Case.absent,
    ),
    _Row(
        lambda case: not case.run.control.is_repeatable,
        Diagnosis.UNDECIDED,
        Remedy.CONTINUE,
        "the rerun was normal, but no GPU is blamed, because it has reproduced no known iteration",
    ),
    _Row(
        lambda case: case.is_exact,
        Diagnosis.TRANSIENT,
        Remedy.CONTINUE,
        "the rerun from the same state was normal",
        _Case.earlier_sources,
    ),
    _Row(
        lambda _: True,
        Diagnosis.TRANSIENT,
        Remedy.CONTINUE,
        "the rerun was normal, but its weights, samples or random numbers may have differed",
    ),
)

_IF_WRONG: Final = (
    _Row(
        lambda case: case.rerun.failures + 1 >= MAX_FAILURES,
        Diagnosis.UNDECIDED,
        Remedy.HALT,
        f"{MAX_FAILURES} wrong runs have not shown the cause, so check the data and the GPUs",
    ),
    _Row(
        lambda case: case.doubts_layout and case.has_improved,
        Diagnosis.UNDECIDED,
        Remedy.REDO,
        _OTHER_MASKS,
    ),
    _Row(
        lambda case: case.rerun.has_moved and case.has_improved,
        Diagnosis.PERSISTENT,
        Remedy.REDO,
        "it was far worse on the GPUs that were left out, so the step is repeated without them",
        _Case.absent,
    ),
    _Row(
        lambda case: case.rerun.is_settled and not case.differs,
        Diagnosis.CORRECT,
        Remedy.HALT,
        "other GPUs have confirmed it, so check the data and the learning rate",
    ),
    _Row(
        lambda case: case.may_be_chance,
        Diagnosis.UNDECIDED,
        Remedy.HALT,
        "the rerun had a spike too, and a job that does not repeat its results cannot test GPUs",
    ),
    _Row(
        lambda case: case.needs_third_run and case.sources(),
        Diagnosis.UNDECIDED,
        Remedy.REDO,
        "the rerun was wrong too, but may have had other samples, so the step is repeated",
    ),
    _Row(
        lambda case: not case.has_tried_to_move and case.sources(),
        Diagnosis.UNDECIDED,
        Remedy.REDO,
        "the rerun was wrong too, so the step is rerun on other GPUs",
        _Case.sources,
    ),
    _Row(
        lambda case: case.rerun.has_moved and case.untested(),
        Diagnosis.UNDECIDED,
        Remedy.REDO,
        "it was also wrong without some of the suspects, so the others are left out next",
        _Case.untested,
    ),
    _Row(
        lambda case: case.rerun.has_moved and case.is_far_worse and case.sources(),
        Diagnosis.UNDECIDED,
        Remedy.REDO,
        "it was far worse on other GPUs, so these are left out next",
        _Case.sources,
    ),
    _Row(
        lambda case: case.differs,
        Diagnosis.UNDECIDED,
        Remedy.REDO,
        "the rerun was wrong in another way, so the step is repeated",
    ),
    _Row(
        lambda case: case.rerun.has_moved,
        Diagnosis.CORRECT,
        Remedy.HALT,
        "it was also wrong on other GPUs, so check the data and the learning rate",
    ),
    _Row(
        lambda case: case.has_tried_to_move,
        Diagnosis.UNDECIDED,
        Remedy.HALT,
        "the result repeats and no other GPU is available, so add a spare to test these",
        _Case.sources,
    ),
    _Row(
        lambda _: True,
        Diagnosis.CORRECT,
        Remedy.HALT,
        "the result repeats in several replicas, so check the data and the learning rate",
    ),
)


def diagnose(run: Run, rerun: PendingRerun | None) -> RerunVerdict | None:
    """Return the verdict on a run, or None if there is nothing to report.

    `rerun` is the controller's order for this step, if any. A halt leaves the remedy to the policy.
    """
    if run.finding is Finding.TOLERATED:
        return RerunVerdict(Diagnosis.UNDECIDED, Remedy.CONTINUE, (), "the check is not fatal")
    if rerun is None:
        return _after_megatrons_rerun(run)
    if run.kind is None and rerun.is_counted:
        return None
    case = _Case(run, rerun)
    row = next(row for row in (_IF_WRONG if run.kind else _IF_NORMAL) if row.applies(case))
    return RerunVerdict(row.diagnosis, row.remedy, row.suspects(case), row.reason)


def _after_megatrons_rerun(run: Run) -> RerunVerdict | None:
    if run.finding is Finding.TRANSIENT:
        reason = "the in-place rerun gave a different result, so the step is redone"
        return RerunVerdict(Diagnosis.TRANSIENT, Remedy.REDO, run.rejecting, reason)
    if run.finding is Finding.REPEATED:
        reason = "the in-place rerun gave the same result, so the step is repeated after a recovery"
        return RerunVerdict(Diagnosis.UNDECIDED, Remedy.REDO, run.rejecting, reason)
    return None


def _source_of(reading: Reading, replicas: Sequence[ReplicaResult]) -> tuple[Member, ...] | None:
    """Return the one replica that explains a result, () if it takes several, or None if unknown."""
    if len(replicas) == 1:
        return replicas[0].members
    *_, second, worst = sorted(replicas, key=lambda it: it.grad_norm)
    by_norm = worst.members if worst.grad_norm > NORM_STANDS_OUT * second.grad_norm else None
    # The data may raise one replica's loss while a GPU of another spoils the gradients.
    rise = reading.rise.grad_norm if math.isfinite(reading.point.grad_norm) else 0.0
    if (by_norm and rise >= LARGE_RISE) or (not worst.grad_norm and rise >= HUGE_RISE):
        return by_norm
    if broken := [it for it in replicas if not math.isfinite(it.loss + it.grad_norm)]:
        return broken[0].members if len(broken) == 1 else ()
    if reading.kind in NOT_FINITE:
        return None
    if reading.bounds and reading.kind is AnomalyKind.SPIKE and any(it.loss for it in replicas):
        *others, highest = sorted(replicas, key=lambda it: it.loss)
        halfway = (reading.bounds.loss + reading.point.loss) / 2
        return highest.members if fmean(it.loss for it in others) <= halfway else ()
    is_in_several = worst.grad_norm and reading.kind is AnomalyKind.GRAD_NORM
    return by_norm or (() if is_in_several else None)
