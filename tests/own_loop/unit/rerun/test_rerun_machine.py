"""Every state of the rerun machine, and every way from one to the next."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import product

import pytest

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.plan import PendingRerun
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.trainer.own_loop.rerun.machine import (
    MAX_RERUNS,
    Next,
    RerunMachine,
    RerunState,
    RerunStateError,
    RerunValidationStatus,
    Ruling,
)
from everstep.trainer.own_loop.rerun.results import LocalBatchResult, StepResult

FINE = StepResult((2.0, 2.1), 2.05, 1.0)
NAN = StepResult((2.0, math.nan), math.nan, math.nan)
SPIKE = StepResult((2.0, 90.0), 46.0, 30.0)
GOOD, BAD, LARGE = (
    LocalBatchResult(2.0, 1.0),
    LocalBatchResult(math.nan, math.nan),
    LocalBatchResult(90.0, 50.0),
)


def machine(replicas: int = 2, patience: int = 1, **settings: object) -> RerunMachine:
    """A machine in its first run of a step."""
    made = RerunMachine(RerunConfig.model_validate(settings), replicas, patience)
    made.begin()
    return made


def reproduced(result: StepResult = NAN, **settings: object) -> RerunMachine:
    """A machine whose step gave the same wrong result twice, and runs on other devices."""
    made = machine(**settings)
    kind = AnomalyKind.NAN if result is NAN else AnomalyKind.SPIKE
    assert made.judge(result, kind).next is Next.RUN_IN_PLACE
    made.begin()
    assert made.judge(result, kind).next is Next.RUN_ELSEWHERE
    assert made.state is RerunState.WILL_RERUN_FROM_CHECKPOINT
    made.begin()
    assert made.state is RerunState.RERUNNING_FROM_CHECKPOINT
    return made


def outcome(ruling: Ruling) -> tuple[Next, Diagnosis, Remedy]:
    assert ruling.finding is not None
    return ruling.next, ruling.finding.diagnosis, ruling.finding.remedy


def test_a_step_that_is_believed_is_committed_at_once() -> None:
    steps = machine()
    assert steps.judge(FINE, None) == Ruling(Next.COMMIT)
    assert steps.state is RerunState.NOT_RUNNING_YET


def test_another_result_in_place_is_a_transient_error_and_counts() -> None:
    steps = machine()
    first = steps.judge(NAN, AnomalyKind.NAN)
    assert first == Ruling(Next.RUN_IN_PLACE, RerunValidationStatus.INITIAL_RUN)
    steps.begin()
    assert steps.state is RerunState.RERUNNING_IN_PLACE
    second = steps.judge(FINE, None)
    assert outcome(second) == (Next.COMMIT, Diagnosis.TRANSIENT, Remedy.REDO)
    assert second.status is RerunValidationStatus.FIRST_RERUN_NOT_REPRODUCIBLE
    assert steps.state is RerunState.NOT_RUNNING_YET


def test_a_device_that_errs_in_another_way_each_time_does_not_keep_the_step_forever() -> None:
    steps, runs = machine(), 1
    ruling = steps.judge(StepResult((2.0, 50.0), 26.0, 9.0), AnomalyKind.SPIKE)
    while ruling.next is Next.RUN_IN_PLACE:
        runs += 1
        steps.begin()
        ruling = steps.judge(StepResult((2.0, 50.0 + runs), 26.0, 9.0), AnomalyKind.SPIKE)
    assert (ruling.next, runs) == (Next.RUN_ELSEWHERE, 1 + MAX_RERUNS)


@pytest.mark.parametrize("wrong", [BAD, LARGE])
@pytest.mark.parametrize("culprit", [0, 1])
def test_of_two_replicas_the_one_that_is_too_large_is_wrong(
    culprit: int, wrong: LocalBatchResult
) -> None:
    own = [wrong if place == culprit else GOOD for place in (0, 1)]
    others = [wrong if place != culprit else GOOD for place in (0, 1)]
    ruling = reproduced().compare(own, others)
    assert outcome(ruling) == (Next.GIVE_UP, Diagnosis.PERSISTENT, Remedy.FENCE)
    assert ruling.finding is not None and ruling.finding.replica == culprit
    assert ruling.status is RerunValidationStatus.SECOND_RERUN_NOT_REPRODUCIBLE


@pytest.mark.parametrize(("culprit", "factor"), list(product(range(3), (0.5, 1.5, math.nan))))
def test_of_three_replicas_the_one_that_is_outvoted_is_wrong(culprit: int, factor: float) -> None:
    wrong = LocalBatchResult(2.0 * factor, 1.0)
    own = [wrong if place == culprit else GOOD for place in range(3)]
    others = [wrong if (place + 1) % 3 == culprit else GOOD for place in range(3)]
    ruling = reproduced(replicas=3).compare(own, others)
    assert ruling.finding is not None and ruling.finding.replica == culprit


def test_replicas_that_disagree_about_nothing_in_particular_leave_it_undecided() -> None:
    # Each replica is larger than the other once.
    small, large = LocalBatchResult(2.0, 1.0), LocalBatchResult(2.2, 1.0)
    ruling = reproduced().compare([small, small], [large, large])
    assert outcome(ruling) == (Next.SKIP, Diagnosis.UNDECIDED, Remedy.SKIP)


@pytest.mark.parametrize(
    ("policy", "result", "following", "remedy"),
    [
        ("continue", NAN, Next.SKIP, Remedy.SKIP),
        ("continue", SPIKE, Next.RUN_TO_APPLY, Remedy.CONTINUE),
        ("skip_batch", SPIKE, Next.SKIP, Remedy.SKIP),
        ("rollback", NAN, Next.GIVE_UP, Remedy.ROLLBACK),
        ("halt", SPIKE, Next.GIVE_UP, Remedy.HALT),
    ],
)
def test_what_all_devices_compute_follows_the_policy(
    policy: str, result: StepResult, following: Next, remedy: Remedy
) -> None:
    steps = reproduced(result, on_correct_result=policy)
    shares = [GOOD, BAD if result is NAN else LARGE]
    ruling = steps.compare(shares, shares)
    assert outcome(ruling) == (following, Diagnosis.CORRECT, remedy)
    assert ruling.status is RerunValidationStatus.SECOND_RERUN_REPRODUCIBLE


def test_an_update_that_is_applied_after_all_is_not_looked_at_again() -> None:
    steps = reproduced(SPIKE)
    assert steps.compare([GOOD, LARGE], [GOOD, LARGE]).next is Next.RUN_TO_APPLY
    steps.begin()
    assert steps.judge(SPIKE, AnomalyKind.SPIKE) == Ruling(Next.COMMIT)
    steps.begin()
    assert steps.judge(SPIKE, AnomalyKind.SPIKE).next is Next.RUN_IN_PLACE


def test_a_rollback_waits_for_as_many_spikes_as_it_is_set_to() -> None:
    steps = machine(patience=3, on_correct_result="rollback")
    for in_a_row, remedy in enumerate((Remedy.CONTINUE, Remedy.CONTINUE, Remedy.ROLLBACK), start=1):
        steps.judge(SPIKE, AnomalyKind.SPIKE, in_a_row)
        steps.begin()
        steps.judge(SPIKE, AnomalyKind.SPIKE, in_a_row)
        steps.begin()
        ruling = steps.compare([GOOD, LARGE], [GOOD, LARGE])
        assert ruling.finding is not None and ruling.finding.remedy is remedy
        if ruling.next is Next.RUN_TO_APPLY:
            steps.begin()
            steps.judge(SPIKE, AnomalyKind.SPIKE)
            steps.begin()


def test_a_single_replica_leaves_the_step_to_other_devices() -> None:
    steps = machine(replicas=1)
    steps.judge(NAN, AnomalyKind.NAN)
    steps.begin()
    ruling = steps.judge(NAN, AnomalyKind.NAN)
    assert outcome(ruling) == (Next.GIVE_UP, Diagnosis.UNDECIDED, Remedy.REDO)


SUSPECT = Member(DeviceId(0, 1), 1)


@pytest.mark.parametrize(
    ("has_moved", "anomaly", "policy", "expected"),
    [
        (True, None, "continue", (Next.COMMIT, Diagnosis.PERSISTENT, Remedy.FENCE)),
        (True, AnomalyKind.NAN, "continue", (Next.SKIP, Diagnosis.CORRECT, Remedy.SKIP)),
        (False, None, "continue", (Next.COMMIT, Diagnosis.TRANSIENT, Remedy.REDO)),
        (False, AnomalyKind.NAN, "continue", (Next.SKIP, Diagnosis.UNDECIDED, Remedy.SKIP)),
        (False, AnomalyKind.NAN, "exit", (Next.GIVE_UP, Diagnosis.UNDECIDED, Remedy.HALT)),
    ],
)
def test_the_next_generation_settles_what_one_replica_could_not(
    has_moved: bool,
    anomaly: AnomalyKind | None,
    policy: str,
    expected: tuple[Next, Diagnosis, Remedy],
) -> None:
    pending_rerun = PendingRerun(7, AnomalyKind.NAN, (SUSPECT,), has_moved)
    settings = RerunConfig.model_validate({"on_undecided": policy})
    steps = RerunMachine(settings, replicas=1, pending_rerun=pending_rerun)
    steps.begin(7)
    state = "rerunning_from_checkpoint" if has_moved else "rerunning_again_from_checkpoint"
    assert steps.state == state
    assert outcome(steps.judge(NAN if anomaly else FINE, anomaly)) == expected
    # It is about one step, so the next one is as any other.
    steps.begin(8)
    assert steps.state is RerunState.INITIAL_RUN


def test_a_job_does_not_end_twice_for_the_same_step() -> None:
    pending_rerun = PendingRerun(7, AnomalyKind.NAN, (SUSPECT,), has_moved=False, has_resumed=True)
    steps = RerunMachine(RerunConfig(on_undecided="exit"), replicas=1, pending_rerun=pending_rerun)
    steps.begin(7)
    assert outcome(steps.judge(NAN, AnomalyKind.NAN)) == (
        Next.SKIP,
        Diagnosis.UNDECIDED,
        Remedy.SKIP,
    )


DIFFERENT_SUMS = StepResult(FINE.losses, FINE.loss, FINE.grad_norm, sums_agree=False)


@pytest.mark.parametrize(
    ("again", "expected"),
    [
        (FINE, (Next.COMMIT, Diagnosis.TRANSIENT, Remedy.REDO)),
        (DIFFERENT_SUMS, (Next.SKIP, Diagnosis.UNDECIDED, Remedy.SKIP)),
        (replace(DIFFERENT_SUMS, outvoted=1), (Next.GIVE_UP, Diagnosis.PERSISTENT, Remedy.FENCE)),
    ],
)
def test_different_sums_of_gradients_are_never_applied(
    again: StepResult, expected: tuple[Next, Diagnosis, Remedy]
) -> None:
    steps = machine()
    first = steps.judge(DIFFERENT_SUMS, DIFFERENT_SUMS.anomaly(None))
    assert first.next is Next.RUN_IN_PLACE
    steps.begin()
    ruling = steps.judge(again, again.anomaly(None))
    assert outcome(ruling) == expected
    assert ruling.finding is not None
    assert (ruling.finding.kind, ruling.finding.replica) == (AnomalyKind.GRAD_SUM, again.outvoted)


def test_without_reruns_a_step_is_skipped_if_it_is_not_finite() -> None:
    for result, kind, following in (
        (NAN, AnomalyKind.NAN, Next.SKIP),
        (SPIKE, AnomalyKind.SPIKE, Next.COMMIT),
        (FINE, None, Next.COMMIT),
    ):
        ruling = machine(mode="disabled").judge(result, kind)
        assert (ruling.next, ruling.finding) == (following, None)


def test_every_step_runs_twice_where_differences_are_to_be_reported() -> None:
    steps = machine(mode="report_determinism_stats")
    assert steps.judge(FINE, None).next is Next.RUN_IN_PLACE
    steps.begin()
    again = StepResult((2.0, 2.1), 2.05, 1.01)
    assert steps.judge(again, None) == Ruling(Next.COMMIT)
    assert steps.difference == pytest.approx(0.01, rel=0.01)


def test_a_result_with_gradients_of_an_interrupted_attempt_is_no_first_run() -> None:
    steps = machine()
    assert steps.judge(NAN, AnomalyKind.NAN, is_whole=False) == Ruling(Next.RUN_IN_PLACE)
    steps.begin()
    assert steps.state is RerunState.INITIAL_RUN
    assert steps.judge(FINE, None) == Ruling(Next.COMMIT)


def test_events_out_of_turn_are_refused_by_name() -> None:
    steps = machine()
    with pytest.raises(RerunStateError, match="compared in state initial_run"):
        steps.compare([GOOD], [GOOD])
    with pytest.raises(RerunStateError, match="held in state rerunning_from_checkpoint"):
        reproduced().judge(FINE, None)


@pytest.mark.parametrize("replicas", [1, 2])
def test_no_device_is_suspected_where_rounding_took_a_result_over_its_bound(replicas: int) -> None:
    steps = machine(replicas, tolerance=0.01)
    over = StepResult(FINE.losses, FINE.loss, FINE.grad_norm * 1.001)
    assert steps.judge(over, AnomalyKind.GRAD_NORM).next is Next.RUN_IN_PLACE
    steps.begin()
    assert steps.judge(FINE, None) == Ruling(Next.COMMIT)
    assert steps.state is RerunState.NOT_RUNNING_YET
