"""What a run has lost, and to whom. In these runs, a second of the whole job is a GPU-hour."""

import pytest

from everstep.elastic.run_files import cached_stats
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.lost_time import lost_time
from tests.unit.trainer.views.scripted_runs import ScriptedRun

BEGINNING = 1_000_000.0
INTERRUPTED = 5
RECOVERY = 20
START = 30


@pytest.fixture
def run(tmp_path):
    return ScriptedRun(tmp_path, BEGINNING).launch().train(20)


def about(hours):
    """The step time at full speed is a median, which is only known to within a percent."""
    return pytest.approx(hours, rel=0.01, abs=0.01)


def lost(run, since=0.0, *, is_silent=False):
    stats = CachedStats(run.write()).read(run.at)
    return lost_time(stats, since, run.at, is_silent=is_silent)


def columns(run, since=0.0, **options):
    """The GPU-hours lost to failures, to the queue and to own changes."""
    return about(tuple(lost(run, since, **options).gpu_hours.values()))


def by_host(run):
    return about({it.incident.host: it.gpu_hours for it in lost(run).incidents})


def test_the_first_start_and_the_time_after_completion_are_no_loss(run):
    assert columns(run.wait(60).finish("completed").wait(9000)) == (0, 0, 0)


def test_a_failure_costs_its_interrupted_step_and_its_pause(run):
    assert columns(run.fail(1).ready(1).recover().train(5)) == (INTERRUPTED + RECOVERY, 0, 0)


def test_a_failure_costs_the_time_at_reduced_size_and_the_pause_of_the_return(run):
    run.fail(1).recover(without=[1, 2]).train(10).ready(1).quiesce().plan().train(5)
    assert by_host(run) == {"b": INTERRUPTED + RECOVERY + 10 * 10 + RECOVERY}


def test_two_hosts_that_are_out_together_each_pay_for_their_own_gpus(run):
    run.fail(1).recover(without=[1]).train(3).fail(2).recover(without=[1, 2]).train(10)
    run.ready(1).quiesce().plan(without=[2]).train(30).finish("completed")
    failure = INTERRUPTED + RECOVERY
    assert by_host(run) == {"b": failure + 10 + 50 + RECOVERY, "c": failure + 50 + 100}


def test_a_job_with_a_range_of_sizes_loses_the_gpus_by_which_a_failure_shrinks_it(tmp_path):
    run = ScriptedRun(tmp_path, BEGINNING).launch(full_replicas=4).train(20).fail(3, "node_lost")
    run.recover(without=[3], action="RESIZE", full_replicas=3, throughput=1.0).train(40)
    run.ready(3).quiesce().plan(action="RESIZE", full_replicas=4).train(5)
    assert columns(run) == (INTERRUPTED + RECOVERY + 400 / 4 + RECOVERY, 0, 0)


def test_a_requeue_costs_the_wait_and_the_start_under_queue(run):
    run.fail(1).ready(1).recover().train(5).finish("saved").wait(600)
    assert columns(run) == (INTERRUPTED + RECOVERY, 600, 0)
    assert columns(run.launch().train(5)) == (INTERRUPTED + RECOVERY, 600 + START, 0)


def test_nodes_that_a_launch_lacks_count_under_queue(run):
    run.finish("saved").launch(without=[2, 3]).train(10).ready(2).quiesce().plan().train(3)
    assert columns(run) == (0, START + 100 + RECOVERY, 0)


def test_a_kill_costs_its_iterations_and_the_time_until_it_trains_again(run):
    assert columns(run.wait(600), is_silent=True) == (600, 0, 0)
    run.launch(resume_step=12).train(10)
    assert columns(run) == (8 * 10 + 600 + START, 0, 0)
    assert [(it.incident.kind, round(it.gpu_hours)) for it in lost(run).incidents] == [
        ("killed", 710)
    ]


def test_a_launch_that_saved_but_had_no_time_to_record_its_end_is_no_failure(run):
    run.add("user_request", command="stop").add("checkpoint", step=19).wait(600).launch().train(3)
    assert columns(run) == (0, 0, 600 + START)


@pytest.mark.parametrize("outcome", ["halted", "saved"])
def test_a_failure_that_ends_the_launch_costs_the_time_until_the_next(run, outcome):
    run.fail(1).wait(10).finish(outcome).wait(600).launch().train(3)
    assert by_host(run) == {"b": INTERRUPTED + 10 + 600 + START}


def test_a_time_limit_just_after_a_recovery_is_not_charged_to_the_host(run):
    run.fail(1).ready(1).recover().finish("saved").wait(6000).launch().train(3)
    failures, queue, _ = lost(run).gpu_hours.values()
    assert failures <= INTERRUPTED + RECOVERY + 1 and queue >= 6000


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_run_that_was_given_up_loses_at_most_a_day(run, is_silent):
    day = 86400
    if not is_silent:
        run.fail(1).finish("halted")
    run.wait(60 * day)
    assert columns(run, is_silent=is_silent) == (day, 0, 0)
    last_week = lost(run, run.at - 7 * day, is_silent=is_silent)
    assert not any(last_week.gpu_hours.values()) and not last_week.incidents


def test_a_kill_counts_before_the_run_is_launched_again(run):
    (cost,) = lost(run.wait(600), is_silent=True).incidents
    assert (cost.incident.kind, cost.gpu_hours) == ("killed", about(600))


def test_an_own_stop_counts_only_once_the_run_is_launched_again(run):
    assert columns(run.finish("interrupted", "command").wait(600)) == (0, 0, 0)
    assert columns(run.launch(resume_step=15).train(10)) == (0, 0, 50 + 600 + START)


def test_an_update_costs_nothing_under_failures(run):
    run.add("update_requested", id="u").quiesce().plan().train(1)
    assert columns(run.add("update_applied", id="u", generation=2).train(3)) == (0, 0, RECOVERY)


def test_the_errors_of_an_update_that_is_reverted_are_own_changes(run):
    run.add("update_requested", id="u").quiesce().plan().wait(INTERRUPTED)
    run.add("script_error", generation=2, step=20, member="node0/0#1", error="ValueError")
    run.quiesce().add("update_reverted", id="u", generation=2).recover().train(3)
    assert columns(run) == (0, 0, RECOVERY + INTERRUPTED + RECOVERY)


def test_scaling_down_costs_only_its_pause(run):
    run.add("scale_requested", wanted=2).quiesce()
    run.plan(without=[2, 3], action="RESIZE", full_replicas=2, throughput=1.0).train(50)
    assert columns(run) == (0, 0, RECOVERY / 2)


@pytest.mark.parametrize(("user", "expected"), [(True, (0, 0, 120)), (False, (0, 120, 0))])
def test_a_drain_counts_for_whoever_asked(run, user, expected):
    if user:
        run.add("user_request", command="drain", subject="node2")
    run.add("drain_requested", node=2, reason="maintenance").quiesce().plan(without=[2, 3])
    assert columns(run.train(10).finish("completed")) == expected


@pytest.mark.parametrize(("asked", "expected"), [("r", (0, 0, 120)), ("", (120, 0, 0))])
def test_a_rollback_counts_for_whoever_chose_it(run, asked, expected):
    run.quiesce().add("rollback", generation=1, step=20, resume_step=10, request=asked)
    assert columns(run.plan(resume_step=10).train(15)) == expected


@pytest.mark.parametrize("has_seen_the_steps", [False, True])
def test_a_rollback_across_a_failure_and_a_requeue_counts_no_second_twice(
    run, has_seen_the_steps, monkeypatch
):
    monkeypatch.setattr(cached_stats, "WORTH_BYTES", 0)
    run.fail(1).recover(without=[1, 2]).train(5).finish("saved").wait(600).launch().train(10)
    if has_seen_the_steps:
        lost(run)
    run.quiesce().add("rollback", generation=3, step=35, resume_step=10, request="r")
    run.plan(resume_step=10).train(3)
    discarded = 10 * 10 + INTERRUPTED + 5 * 20 + 10 * 10
    assert columns(run) == (RECOVERY, 600 + START, discarded + RECOVERY)


def test_a_failure_keeps_its_repeated_steps_after_a_deeper_rollback_has_removed_their_lines(run):
    run.finish("saved").wait(600).launch().train(20).fail(1).ready(1).recover(resume_step=35)
    run.train(10).quiesce().add("rollback", generation=3, step=45, resume_step=10, request="r")
    run.plan(resume_step=10).train(3)
    assert columns(run) == (50 + INTERRUPTED + RECOVERY, 600 + START, 350 + RECOVERY)


def test_a_window_clips_what_crosses_its_edge_and_leaves_out_what_is_older(run):
    run.fail(0).ready(0).recover().train(5).fail(1).recover(without=[1, 2]).train(100)
    run.finish("completed")
    (cost,) = lost(run, run.at - 400).incidents
    assert (cost.incident.host, cost.gpu_hours) == ("b", about(200))
    assert columns(run.wait(10), run.at - 5) == (0, 0, 0)


def test_incidents_beyond_the_latest_64_still_count(run):
    for _ in range(70):
        run.fail(1).ready(1).recover().train(10)
    assert len(lost(run).incidents) == 70
    assert columns(run) == (70 * (INTERRUPTED + RECOVERY), 0, 0)


def test_a_command_without_hooks_loses_its_pauses(tmp_path):
    run = ScriptedRun(tmp_path, BEGINNING, obstacles={"hooks": "it has its own loop"}).launch()
    run.wait(500).fail(1).ready(1).recover().wait(500).finish("saved").wait(600)
    assert columns(run) == (RECOVERY, 600, 0)
