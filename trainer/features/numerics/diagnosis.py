"""Decides what the rerun of a step from a snapshot proves. This module is pure.

Such a rerun follows a NaN that no replay has removed, or a result for which Megatron's own checks
would end the job. The step runs again on the same GPUs, and then without those that may have caused
its result. The data is to blame only once no single GPU can explain all runs, and then the user's
`Policy` decides.

A recovery resets whatever state everstep cannot see, such as a private random generator, and that
alone can make a NaN vanish. So a GPU is blamed only after three wrong runs, the last of which
started from the same snapshot as the normal run on other GPUs.

In each of the two tables, the first row that applies gives the verdict.

Another layout may draw other random numbers. So if the NaN is gone in one, the suspects run in it
too, if they fit, and are blamed only if they are wrong again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final, NamedTuple

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy, WrongRun
from everstep.elastic.protocol.plan import PendingRerun
from everstep.elastic.protocol.topology import Member
from everstep.trainer.features.numerics.judging.loss_curve import Reading
from everstep.trainer.features.numerics.rerun_hooks.machine import Finding

NOT_FINITE: Final = (AnomalyKind.NAN, AnomalyKind.INF)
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
    replicas: Sequence[tuple[Member, ...]]
    """The workers of each replica. Replicas that share experts or sequences count as one."""
    reading: Reading | None = None
    """The loss and the gradient norm, unless Megatron's checks have ended the step before them."""
    finding: Finding = Finding.PASSED
    rejecting: tuple[Member, ...] = ()
    """The workers on which these checks failed, or whose own result was not finite."""
    takes_snapshots: bool = True
    knows_history: bool = True
    """Whether Megatron's spike checks still have the values of earlier steps to compare with."""

    def replicas_of(self, members: Sequence[Member]) -> list[tuple[Member, ...]]:
        """Return the replicas that have any of these workers."""
        given = set(members)
        return [replica for replica in self.replicas if not given.isdisjoint(replica)]

    @property
    def sources(self) -> tuple[Member, ...] | None:
        """The workers of which one explains the result, () if it takes several, or None."""
        if self.finding is Finding.REPEATED:
            # The checksums of Megatron's rerun show where they got it from.
            return self.rejecting
        broken = self.replicas if len(self.replicas) == 1 else self.replicas_of(self.rejecting)
        if self.reading is not None and len(broken) != 1:
            return () if broken else None
        return tuple(member for replica in broken for member in replica)

    @property
    def seen(self) -> WrongRun | None:
        """What the step's later runs need to know of this one, if it is wrong."""
        if self.kind is None:
            return None
        if self.reading is None:
            return WrongRun()
        sources = self.sources
        devices = None if sources is None else tuple(member.device for member in sources)
        return WrongRun(devices, is_rejected=False)


@dataclass(frozen=True)
class _Case:
    """A `run`, compared with the earlier one for which the controller has ordered this `rerun`."""

    run: Run
    rerun: PendingRerun

    @property
    def lacks_history(self) -> bool:
        """Whether the check that found a spike has nothing to compare its rerun with."""
        return not (self.run.knows_history or self.rerun.kind in NOT_FINITE)

    @property
    def has_overflowed(self) -> bool:
        reading = self.run.reading
        return reading is not None and not math.isfinite(reading.point.grad_norm)

    @property
    def is_layout_likelier(self) -> bool:
        """Whether it takes several faulty GPUs to explain what other random numbers explain too."""
        return self.rerun.seen.sources == () and not self.rerun.has_same_layout

    @property
    def needs_third_run(self) -> bool:
        """Whether a recovery alone, or noise that no snapshot has, may end an error seen twice."""
        # Without snapshots, this run and the next begin at the same checkpoint anyway.
        return self.run.takes_snapshots and self.rerun.is_second_run and not self.has_tried_to_move

    @property
    def has_tried_to_move(self) -> bool:
        return self.rerun.has_moved if self.rerun.is_control else self.rerun.tests_gpus

    def absent(self) -> tuple[Member, ...]:
        return self.rerun.suspects

    def sources(self) -> tuple[Member, ...]:
        sources = self.run.sources
        return tuple(chain(*self.run.replicas)) if sources is None else sources

    def untested(self) -> tuple[Member, ...]:
        """Return the workers that may have caused both this run's error and the earlier ones."""
        devices = set(self.rerun.untested)
        members = chain(*self.run.replicas_of(self.sources()))
        return tuple(member for member in members if member.device in devices)


class _Row(NamedTuple):
    applies: Callable[[_Case], object]
    diagnosis: Diagnosis
    remedy: Remedy
    reason: str
    suspects: Callable[[_Case], tuple[Member, ...]] = lambda _: ()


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
        lambda case: case.rerun.lacks_control,
        Diagnosis.UNDECIDED,
        Remedy.REDO,
        "fewer replicas may draw other random numbers, so the suspects try these too",
    ),
    _Row(
        lambda case: case.rerun.has_moved and case.rerun.is_control,
        Diagnosis.UNDECIDED,
        Remedy.CONTINUE,
        "fewer replicas may draw other random numbers, and the suspects got no rank to try these",
    ),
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
        "the result was wrong repeatedly on the same GPUs, and correct on other GPUs",
        _Case.absent,
    ),
    _Row(
        lambda case: case.rerun.has_moved,
        Diagnosis.PERSISTENT,
        Remedy.CONTINUE,
        "the result was wrong repeatedly on the same GPUs, and correct without some of them",
        _Case.absent,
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
        lambda case: case.run.finding is Finding.TRANSIENT,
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
    if run.kind is None and rerun.is_explained:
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
