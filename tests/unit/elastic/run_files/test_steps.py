"""Every committed step gets one line, in order, whoever died before reporting it."""

from __future__ import annotations

import pytest
from builders import STEP_METRICS, committed, devices_of, job_shape, step_done
from msgspec.structs import replace
from stage import Stage, running

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.steps import CommittedStep, StepAssembler
from everstep.elastic.run_files.weight_digests import DIGEST_MODULUS
from everstep.trainer.own_loop.planning.forecast import plans_after


@pytest.fixture
def stage() -> Stage:
    return running()


def plans(stage: Stage) -> dict[int, Plan]:
    return stage.controller.plans


def take(log: StepAssembler, reports: list[StepDone]) -> list[CommittedStep]:
    return [each for report in reports for each in log.add_report(report)]


def reports(
    stage: Stage, step: int, members: list[Member] | None = None, generation: int = 1, **fields: int
) -> list[StepDone]:
    return [
        step_done(generation, member, step, 10.0 + step, **fields)
        for member in (stage.placed if members is None else members)
    ]


def test_a_line_is_due_when_all_ranks_have_reported(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    *early, last = reports(stage, 0)
    assert take(log, early) == []
    (step,) = log.add_report(last)
    line = step.line
    assert (line.step, line.generation, line.step_metrics) == (0, 1, STEP_METRICS)
    assert line.degrees == ((2,), (2,))
    assert line.weights_digest is None and step.replicas_equal is None
    assert log.flush() == []


def test_the_oldest_report_that_waits_is_known(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    assert log.waits_since is None
    for revision, report in enumerate(reports(stage, 0, stage.placed[1:]), start=7):
        log.add_report(report, revision)
    log.add_report(reports(stage, 1)[0], 20)
    assert log.waits_since == 7
    log.add_report(reports(stage, 0, stage.placed[:1])[0], 21)
    assert log.waits_since == 20
    assert [each.line.step for each in log.flush()] == [1] and log.waits_since is None


def test_seconds_run_from_the_previous_line_and_the_first_from_its_own_start(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    steps = take(log, reports(stage, 0)) + take(log, reports(stage, 1))
    assert [each.line.seconds for each in steps] == [1.0, 1.0]
    assert [each.line.at for each in steps] == [10.0, 11.0]


def test_samples_per_second_are_of_the_whole_batch_over_the_seconds_of_the_line(
    stage: Stage,
) -> None:
    log = StepAssembler(plans(stage))
    batch = stage.shape.global_batch_size
    first = [step_done(1, member, 0, 10.0, started_at=6.0) for member in stage.placed]
    # Committed at the same reading of the clock.
    second = [step_done(1, member, 1, 10.0) for member in stage.placed]
    lines = [each.line for each in take(log, first + second)]
    assert [line.seconds for line in lines] == [4.0, 0.0]
    assert [line.samples_per_second for line in lines] == [batch / 4.0, None]


def test_seconds_are_those_of_one_host_whatever_the_clocks_of_others_show(stage: Stage) -> None:
    log, (first, *_, last) = StepAssembler(plans(stage)), stage.placed

    def committed(step: int, at: float, *members: Member) -> list[StepDone]:
        # The clock of the last worker's host is 600 s ahead.
        return [
            step_done(1, each, step, at + 600.0 * (each == last), awaited=True) for each in members
        ]

    steps = take(log, committed(0, 10.0, first, last) + committed(1, 12.0, first, last))
    steps += take(log, committed(2, 13.0, first)) + log.flush()
    steps += take(log, committed(3, 14.0, last)) + log.flush()
    steps += take(log, committed(4, 15.0, first)) + log.flush()
    # Where no rank reported two steps in a row, only what is possible can be said.
    assert [each.line.seconds for each in steps] == [1.0, 2.0, 1.0, 601.0, 0.0]


def test_a_complete_step_brings_the_incomplete_ones_before_it(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    assert take(log, reports(stage, 0, stage.placed[1:])) == []
    steps = take(log, reports(stage, 1))
    assert [each.line.step for each in steps] == [0, 1]


def test_what_is_left_at_the_end_comes_out_in_order(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    take(log, reports(stage, 1, stage.placed[:1]) + reports(stage, 0, stage.placed[:1]))
    assert [each.line.step for each in log.flush()] == [0, 1]
    assert log.flush() == []


def test_a_replica_digest_is_the_sum_of_its_slots_and_counts_replicated_tensors_once(
    stage: Stage,
) -> None:
    log = StepAssembler(plans(stage))
    big = DIGEST_MODULUS - 1
    (step,) = take(log, reports(stage, 0, sharded_digest=big, replicated_digest=5))
    assert step.replica_digests == ((0, f"{3:016x}"), (1, f"{3:016x}"))
    assert step.line.weights_digest == f"{3:016x}" and step.replicas_equal is True


def test_replicas_that_differ_are_told_apart(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    every = reports(stage, 0, stage.placed[:3], sharded_digest=1, replicated_digest=5)
    every += reports(stage, 0, stage.placed[3:], sharded_digest=2, replicated_digest=5)
    (step,) = take(log, every)
    assert step.replicas_equal is False


@pytest.mark.parametrize(("last_mirror", "are_equal"), [(20, True), (21, False)])
def test_the_shards_of_each_optimizer_instance_add_up_to_one_digest(
    last_mirror: int, *, are_equal: bool
) -> None:
    shape = job_shape(tensor=1, replicas=5, optimizer_copies=2)
    plan = plans_after(shape, devices_of(shape), ()).before
    assert plan.holders == ((0, 2), (1, 3))
    digests = zip(plan.placement, (1, 20, 1, last_mirror, 0), strict=True)
    every = [
        step_done(1, member, 0, 10.0, sharded_digest=digest, replicated_digest=300)
        for (_, member), digest in digests
    ]
    (step,) = take(StepAssembler({1: plan}), every)
    assert step.replica_digests == ((0, f"{321:016x}"), (1, f"{301 + last_mirror:016x}"))
    assert step.replicas_equal is are_equal


def test_slots_that_disagree_on_replicated_tensors_make_their_replica_differ(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    every = reports(stage, 0, stage.placed[:3], sharded_digest=1, replicated_digest=5)
    every += reports(stage, 0, stage.placed[3:], sharded_digest=1, replicated_digest=6)
    (step,) = take(log, every)
    assert dict(step.replica_digests)[1] == "differs-within-replica"
    assert step.replicas_equal is False


def test_a_rank_that_died_after_its_commit_leaves_only_its_replica_unknown(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    take(log, reports(stage, 0, stage.placed[1:], sharded_digest=1, replicated_digest=5))
    (step,) = log.flush()
    assert [replica for replica, _ in step.replica_digests] == [1]
    assert step.replicas_equal is True and step.line.weights_digest == f"{7:016x}"


def test_a_redone_step_has_one_line_of_the_later_generation(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    dead, *alive = stage.placed
    take(log, reports(stage, 4, [dead]))
    stage.failed(dead)
    stage.answers({member: committed(3) for member in alive})
    (step,) = take(log, reports(stage, 4, alive, generation=2))
    assert (step.line.generation, step.line.degrees) == (2, ((1,), (2,)))


def test_a_report_of_an_unknown_generation_is_left_out(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    take(log, reports(stage, 0, generation=7))
    assert log.flush() == []


def test_a_step_outlives_the_plan_that_its_reports_name(stage: Stage) -> None:
    known = dict(plans(stage))
    log = StepAssembler(known)
    take(log, reports(stage, 0, stage.placed[1:]))
    known.clear()
    (step,) = log.flush()
    assert (step.line.step, step.line.degrees) == (0, ((2,), (2,)))


def test_two_ranks_may_speak_for_all(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    first, *others, last = (
        step_done(1, member, 0, 10.0, awaited=member in (stage.placed[0], stage.placed[-1]))
        for member in stage.placed
    )
    assert take(log, [first, *others]) == []
    (step,) = log.add_report(last)
    assert (step.line.step, step.line.step_metrics) == (0, STEP_METRICS)
    assert take(log, others) == [] and log.flush() == []


def test_nobody_speaks_for_others_where_digests_are_to_be_compared(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    every = [
        step_done(1, member, 0, 10.0, awaited=True, sharded_digest=1, replicated_digest=5)
        for member in stage.placed
    ]
    assert take(log, every[:-1]) == []
    (step,) = log.add_report(every[-1])
    assert step.replicas_equal is True


def test_a_dropped_attempt_of_one_speaker_is_no_line(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    dead, *alive = stage.placed
    assert take(log, [step_done(1, dead, 4, 10.0, awaited=True)]) == []
    stage.failed(dead)
    stage.answers({member: committed(3) for member in alive})
    speakers = [step_done(2, member, 4, 11.0, awaited=True) for member in (alive[0], alive[-1])]
    assert log.add_report(speakers[0]) == []
    (step,) = log.add_report(speakers[1])
    assert step.line.generation == 2


def test_a_late_report_brings_no_second_line(stage: Stage) -> None:
    log = StepAssembler(plans(stage))
    take(log, reports(stage, 0, stage.placed[1:]))
    assert [each.line.step for each in take(log, reports(stage, 1))] == [0, 1]
    assert take(log, reports(stage, 0)) == [] and log.flush() == []


def test_the_slowest_replica_is_named_though_its_reports_come_late(stage: Stage) -> None:
    log = StepAssembler(plans(stage), after=0)
    late = replace(reports(stage, 0)[0], replica=1, compute_seconds=3.0)
    prompt = [replace(each, replica=0, compute_seconds=2.0) for each in reports(stage, 1)]
    (step,) = take(log, [late, *prompt])
    assert step.line.slowest == (1, 1.5)


def test_a_replica_is_not_the_slowest_for_its_larger_share_of_the_batch(stage: Stage) -> None:
    ((generation, plan),) = plans(stage).items()
    first, second = plan.batch_split
    log = StepAssembler({generation: replace(plan, batch_split=(first + 1, second - 1))}, after=0)
    late = replace(reports(stage, 0)[0], replica=1, compute_seconds=2.0)
    prompt = [replace(each, replica=0, compute_seconds=3.0) for each in reports(stage, 1)]
    (step,) = take(log, [late, *prompt])
    assert step.line.slowest is None
