"""Every committed step gets one line, in order, whoever died before reporting it."""

from __future__ import annotations

import pytest
from builders import STEP_METRICS, step_done
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.steps import CommittedStep, StepAssembler


@pytest.fixture
def stage() -> MegatronStage:
    return MegatronStage(shape_of(replicas=2))


def plans(stage: MegatronStage) -> dict[int, Plan]:
    return stage.controller.plans


def take(log: StepAssembler, reports: list[StepDone]) -> list[CommittedStep]:
    return [each for report in reports for each in log.add_report(report)]


def reports(
    stage: MegatronStage,
    step: int,
    members: list[Member] | None = None,
    generation: int = 1,
    **fields: int,
) -> list[StepDone]:
    return [
        step_done(generation, member, step, 10.0 + step, **fields)
        for member in (stage.ranks if members is None else members)
    ]


def test_a_line_is_due_when_all_ranks_have_reported(stage: MegatronStage) -> None:
    log = StepAssembler(plans(stage))
    *early, last = reports(stage, 0)
    assert take(log, early) == []
    (step,) = log.add_report(last)
    line = step.line
    assert (line.step, line.generation, line.step_metrics) == (0, 1, STEP_METRICS)
    assert line.degrees == ((2,), (2,))
    assert log.flush() == []


def test_the_oldest_report_that_waits_is_known(stage: MegatronStage) -> None:
    log = StepAssembler(plans(stage))
    assert log.waits_since is None
    for revision, report in enumerate(reports(stage, 0, stage.ranks[1:]), start=7):
        log.add_report(report, revision)
    log.add_report(reports(stage, 1)[0], 20)
    assert log.waits_since == 7
    log.add_report(reports(stage, 0, stage.ranks[:1])[0], 21)
    assert log.waits_since == 20
    assert [each.line.step for each in log.flush()] == [1] and log.waits_since is None


def test_seconds_run_from_the_previous_line_and_the_first_from_its_own_start(
    stage: MegatronStage,
) -> None:
    log = StepAssembler(plans(stage))
    steps = take(log, reports(stage, 0)) + take(log, reports(stage, 1))
    assert [each.line.seconds for each in steps] == [1.0, 1.0]
    assert [each.line.at for each in steps] == [10.0, 11.0]


def test_samples_per_second_are_of_the_whole_batch_over_the_seconds_of_the_line(
    stage: MegatronStage,
) -> None:
    log = StepAssembler(plans(stage))
    batch = stage.shape.global_batch_size
    first = [step_done(1, member, 0, 10.0, started_at=6.0) for member in stage.ranks]
    # Committed at the same reading of the clock.
    second = [step_done(1, member, 1, 10.0) for member in stage.ranks]
    lines = [each.line for each in take(log, first + second)]
    assert [line.seconds for line in lines] == [4.0, 0.0]
    assert [line.samples_per_second for line in lines] == [batch / 4.0, None]


def test_seconds_are_those_of_one_host_whatever_the_clocks_of_others_show(
    stage: MegatronStage,
) -> None:
    log, (first, *_, last) = StepAssembler(plans(stage)), stage.ranks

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


def test_a_complete_step_brings_the_incomplete_ones_before_it(stage: MegatronStage) -> None:
    log = StepAssembler(plans(stage))
    assert take(log, reports(stage, 0, stage.ranks[1:])) == []
    steps = take(log, reports(stage, 1))
    assert [each.line.step for each in steps] == [0, 1]


def test_what_is_left_at_the_end_comes_out_in_order(stage: MegatronStage) -> None:
    log = StepAssembler(plans(stage))
    take(log, reports(stage, 1, stage.ranks[:1]) + reports(stage, 0, stage.ranks[:1]))
    assert [each.line.step for each in log.flush()] == [0, 1]
    assert log.flush() == []


def test_a_redone_step_has_one_line_of_the_later_generation(stage: MegatronStage) -> None:
    log = StepAssembler(plans(stage))
    dead = stage.ranks[0]
    take(log, reports(stage, 4, [dead]))
    stage.commit(3)
    stage.kill(dead.device)
    stage.answer()
    alive = stage.ranks
    (step,) = take(log, reports(stage, 4, alive, generation=2))
    assert (step.line.generation, step.line.degrees) == (2, stage.plan.degrees())


def test_a_report_of_an_unknown_generation_is_left_out(stage: MegatronStage) -> None:
    log = StepAssembler(plans(stage))
    take(log, reports(stage, 0, generation=7))
    assert log.flush() == []


def test_a_step_outlives_the_plan_that_its_reports_name(stage: MegatronStage) -> None:
    known = dict(plans(stage))
    log = StepAssembler(known)
    take(log, reports(stage, 0, stage.ranks[1:]))
    known.clear()
    (step,) = log.flush()
    assert (step.line.step, step.line.degrees) == (0, ((2,), (2,)))


def test_two_ranks_may_speak_for_all(stage: MegatronStage) -> None:
    log = StepAssembler(plans(stage))
    first, *others, last = (
        step_done(1, member, 0, 10.0, awaited=member in (stage.ranks[0], stage.ranks[-1]))
        for member in stage.ranks
    )
    assert take(log, [first, *others]) == []
    (step,) = log.add_report(last)
    assert (step.line.step, step.line.step_metrics) == (0, STEP_METRICS)
    assert take(log, others) == [] and log.flush() == []


def test_a_dropped_attempt_of_one_speaker_is_no_line(stage: MegatronStage) -> None:
    log = StepAssembler(plans(stage))
    dead = stage.ranks[0]
    assert take(log, [step_done(1, dead, 4, 10.0, awaited=True)]) == []
    stage.commit(3)
    stage.kill(dead.device)
    stage.answer()
    alive = stage.ranks
    speakers = [step_done(2, member, 4, 11.0, awaited=True) for member in (alive[0], alive[-1])]
    assert log.add_report(speakers[0]) == []
    (step,) = log.add_report(speakers[1])
    assert step.line.generation == 2


def test_a_late_report_brings_no_second_line(stage: MegatronStage) -> None:
    log = StepAssembler(plans(stage))
    take(log, reports(stage, 0, stage.ranks[1:]))
    assert [each.line.step for each in take(log, reports(stage, 1))] == [0, 1]
    assert take(log, reports(stage, 0)) == [] and log.flush() == []
