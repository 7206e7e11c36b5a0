"""When the controller lets ranks keep their processes, and how it uses warm spares."""

import dataclasses

import pytest
from builders import failed
from megatron_stage import LIMITS, MegatronStage, shape_of

from everstep.elastic.protocol.messages import (
    CommunicatorCounts,
    ConnectionLost,
    Failed,
    GuestsRefused,
    InPlaceFailed,
    Origin,
    Quiesce,
    RankStarted,
    ScriptRaised,
    StopRequested,
    WarmedUp,
    WarmSpares,
)
from everstep.health.classify import ProcessExited, classify
from everstep.health.events import DeviceId

GPU = DeviceId(1, 0)
with_any_leader = pytest.mark.parametrize("successors", [False, True])


def training(steps=100_000, rules=None, **options):
    """Return a job whose first start took 50 seconds."""
    shape = dataclasses.replace(shape_of(why_new_processes="", **rules or {}), steps=steps)
    stage = MegatronStage(shape, **options)
    stage.now += 50
    stage.commit(4)
    return stage


def answer(stage, warm=()):
    """All ranks stay if they may."""
    staying = stage.ranks if stage.sent(Quiesce)[-1].in_place else ()
    stage.processes = dict.fromkeys(staying, (Origin.KEPT, ""))
    stage.processes |= dict.fromkeys(warm, (Origin.WARM_SPARE, ""))
    stage.answer()


def recover(stage):
    """A worker is killed and replaced, long after the last one. Return whether ranks stay."""
    stage.now += 2 * LIMITS.flap_window_seconds
    stage.replace(stage.kill(GPU))
    answer(stage)
    return stage.plan.is_in_place


def train(stage):
    stage.run()
    stage.commit(stage.plan.resume_step + 3)


def raises(stage):
    stage.report(0, InPlaceFailed(stage.plan.generation, stage.ranks[0], "it raised KeyError"))


def disconnects(stage):
    stage.run()
    stage.report(0, ConnectionLost(stage.plan.generation, stage.ranks[0], "NCCL error"))
    stage.wait(LIMITS.corroboration_seconds)


def falls_silent(stage):
    stage.handle(failed(member := stage.ready[GPU], stage.now, hang=True))
    stage.replace(member)


def fail_attempt(stage, how=raises):
    assert recover(stage)
    step = stage.plan.resume_step
    how(stage)
    answer(stage)
    assert (stage.plan.is_in_place, stage.plan.resume_step) == (False, step)
    assert len(stage.ranks) == stage.shape.workers
    train(stage)


def test_a_failed_attempt_names_the_rank_that_raised_although_its_peer_reported_first():
    def disconnects_and_raises(stage):
        text = "torch.distributed.DistNetworkError: Failed to recv, got 0 bytes."
        stage.report(1, ConnectionLost(stage.plan.generation, stage.ranks[-1], text))
        stage.now += 0.01
        raises(stage)

    fail_attempt(stage := training(), disconnects_and_raises)
    (entry,) = stage.entries("in_place_failed")
    assert "it raised KeyError" in entry["reason"]


@with_any_leader
@pytest.mark.parametrize("how", [raises, disconnects, falls_silent])
def test_two_failed_attempts_blame_nothing_and_mean_new_processes_for_four_recoveries(
    successors, how
):
    stage = training(successors=successors)
    fail_attempt(stage, how)
    fail_attempt(stage, how)
    assert [entry["recoveries"] for entry in stage.entries("in_place_failed")] == [1, 4]
    assert not stage.entries("attempt_failed") + stage.entries("quarantined")
    for _ in range(3):
        assert not recover(stage)
        train(stage)
    fail_attempt(stage, how)
    assert stage.entries("in_place_failed")[-1]["recoveries"] == 16


@with_any_leader
def test_a_success_between_two_failed_attempts_resets_their_count(successors):
    stage = training(successors=successors)
    fail_attempt(stage)
    assert recover(stage)
    train(stage)
    fail_attempt(stage)
    assert recover(stage)


@with_any_leader
def test_a_kill_during_an_attempt_is_not_its_fault(successors):
    stage = training(successors=successors)
    recover(stage)
    stage.kill(DeviceId(2, 0))
    raises(stage)
    answer(stage)
    assert stage.plan.is_in_place and not stage.entries("in_place_failed")


@with_any_leader
def test_one_stuck_abort_is_replaced_alone_but_not_in_every_recovery(successors):
    stage, found = training(successors=successors), []
    for _ in range(2):
        stage.replace(stage.kill(GPU))
        stage.processes = dict.fromkeys(stage.ranks, (Origin.KEPT,))
        stage.processes[stage.ranks[0]] = Origin.NEW, "its abort is stuck", True
        stage.answer()
        found.append(stage.plan.is_in_place)
        train(stage)
    assert found == [True, False]
    assert stage.entries("in_place_failed")[0]["recoveries"] == 4


@pytest.mark.parametrize("error", ["device-side assert triggered", "an illegal memory access"])
def test_a_crash_that_follows_an_abort_is_replaced_alone_and_not_blamed(error):
    stage = training()
    for killed in GPU, DeviceId(1, 1):
        stage.replace(stage.kill(killed))
        crash = ProcessExited(*(victim := stage.ranks[0]), 1, "", f"CUDA error: {error}")
        stage.handle(Failed(classify(crash, device_healthy=True, now=stage.now), None, None, None))
        stage.replace(victim)
        answer(stage)
        assert stage.plan.is_in_place
        train(stage)
    assert not stage.entries("attempt_failed") + stage.entries("quarantined")


def test_an_attempt_fails_if_every_abort_is_stuck():
    stage = training()
    stage.kill(GPU)
    stage.processes = dict.fromkeys(stage.ranks, (Origin.NEW, "its abort is stuck"))
    stage.answer()
    assert not stage.plan.is_in_place


@with_any_leader
def test_deadlines_follow_the_start_of_new_processes_and_not_the_faster_recoveries(successors):
    stage = training(successors=successors)
    for _ in range(2):
        recover(stage)
        assert stage.plan.megatron.stage_seconds == 150
        train(stage)


def test_an_error_of_the_script_is_retried_in_new_processes():
    stage = training()
    stage.raises(5, 0)
    assert not stage.sent(Quiesce)[-1].in_place


@with_any_leader
def test_errors_that_follow_an_abort_are_ignored(successors):
    stage = training(successors=successors)
    stage.kill(GPU)
    sender = 1, stage.ranks[0]
    stage.report(
        0, ScriptRaised(*sender, 5, "negative split size", ""), GuestsRefused(*sender, "NaN")
    )
    answer(stage)
    assert stage.plan.is_in_place
    train(stage)
    assert not stage.entries("script_error") + stage.entries("guests_refused")


def test_only_the_neighbors_of_a_lost_rank_are_replaced():
    stage = training(rules={"neighbors": 2})
    stage.kill(GPU)
    assert stage.sent(Quiesce)[-1].replaced == (stage.ready[DeviceId(1, 1)],)


def test_a_job_that_must_stop_does_not_wait_for_aborts():
    stage = training()
    stage.kill(GPU)
    stage.handle(StopRequested("SIGTERM", save=True))
    stage.wait()
    assert [order.in_place for order in stage.sent(Quiesce)] == [True, False]


@with_any_leader
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_warm_spare_is_preferred_to_a_cold_one_and_to_the_failed_gpu(successors, is_replaced):
    stage = training(spares=2, successors=successors)
    stage.wait()
    _, warm = stage.sent(WarmSpares)[-1].members
    lost = stage.kill(GPU, starting=True)
    if is_replaced:
        stage.replace(lost)
    answer(stage, [warm])
    assert stage.plan.generation == 2 and warm in stage.ranks


def test_the_journal_says_what_was_kept_and_why_not_more():
    stage = training()
    recover(stage)
    for member in stage.ranks:
        origin = Origin.NEW if member.device == GPU else Origin.KEPT
        counts = CommunicatorCounts(1, 2, "some lost a member")
        stage.report(member.device.node, RankStarted(2, member, origin, 1.5, counts))
    stage.now += 7
    train(stage)
    (entry,) = stage.entries("ranks_kept")
    assert [entry[name] for name in ("ranks", "kept_ranks", "kept_communicators")] == [6, 5, 6]
    assert "node1/0 needed a new process" in entry["reasons"][0]
    assert (entry["seconds"]["leave"], entry["seconds"]["rebuild"]) == (1.5, 7)


def with_returned_node(**options):
    stage = training(**options)
    stage.lose_node(2)
    answer(stage)
    train(stage)
    stage.now += LIMITS.quarantine_max_seconds
    stage.node_returns(2)
    stage.wait()
    return stage


@pytest.mark.parametrize("why_not", ["", "it crashed", None])
def test_a_returning_node_joins_when_its_warm_up_ends_or_is_overdue(why_not):
    stage = with_returned_node()
    order = stage.sent(WarmSpares)[-1]
    assert (stage.controller.generation, order.seconds) == (2, 200 + LIMITS.spawn_timeout_seconds)
    if why_not is None:
        stage.wait(200)
        stage.wait()
    else:
        stage.report(2, *(WarmedUp(2, member, why_not) for member in order.members))
    assert "can join" in stage.sent(Quiesce)[-1].reason


def test_a_short_job_grows_without_a_warm_up():
    stage = with_returned_node(steps=50)
    assert "can join" in stage.sent(Quiesce)[-1].reason and not stage.sent(WarmSpares)


def test_a_new_leader_lets_a_short_job_grow_once_it_has_timed_a_step():
    stage = training(steps=50)
    stage.lose_node(2)
    answer(stage)
    train(stage)
    stage.succeed()
    stage.node_returns(2)
    stage.wait()
    assert stage.controller.generation == 2
    stage.commit(10)
    stage.wait()
    stage.wait()
    assert "can join" in stage.sent(Quiesce)[-1].reason


@pytest.mark.parametrize("is_by_choice", [False, True])
def test_avoiding_cleanup_code_is_no_failed_recovery_in_place(is_by_choice):
    stage = training()
    stage.replace(stage.kill(GPU))
    process = Origin.NEW, "of a `finally`", False, False, is_by_choice
    stage.processes = dict.fromkeys(stage.ranks, process)
    stage.answer()
    assert bool(stage.entries("in_place_failed")) != is_by_choice
