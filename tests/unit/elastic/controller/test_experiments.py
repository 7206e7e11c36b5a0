"""Before a job halts for a repeated error, it tries without everstep's part."""

from dataclasses import replace
from functools import partial

import pytest
from builders import failed
from megatron_stage import LIMITS, MegatronStage, shape_of
from msgspec import structs

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.planning.protection import Obstacles, lost_to_bugs
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.messages import (
    CommandWatched,
    PhaseDone,
    RecoveryPhase,
    ScriptRaised,
)
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.health.events import Severity

TYPO = "NameError: name 'modle' is not defined"
FIRST = f"the script failed 2 times in iteration 1: {TYPO}; fix that"


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def start(request):
    def start(max_restarts=0, **rules):
        limits = LIMITS.model_copy(update={"max_restarts": max_restarts})
        return MegatronStage(shape_of(**rules), successors=request.param, limits=limits)

    return start


@pytest.fixture
def without_hooks(start):
    return partial(start, only_restarts=True, fewest_replicas=3, error_with_hooks=FIRST)


def raises(stage, error=TYPO, ranks=range(6), times=1, **fields):
    for _ in range(times):
        for member in [stage.ranks[rank] for rank in ranks]:
            raised = ScriptRaised(stage.plan.generation, member, 0, error, "", **fields)
            stage.report(member.device.node, raised)
        stage.answer_and_retry()


def crash_on_two_nodes(stage):
    for rank in 0, 2:
        report = failed(stage.ranks[rank], stage.now)
        error = "CUDA error: invalid argument"
        failure = replace(report.failure, crash=error, severity=Severity.TRANSIENT)
        stage.replace(stage.fail(structs.replace(report, failure=failure), starting=True))
        stage.answer_and_retry()


@pytest.mark.parametrize("resumed", [{}, {"first_step": 5, "saved": CheckpointId(4, 0)}])
def test_a_launch_that_has_not_trained_tries_without_hooks_and_says_what_it_loses(start, resumed):
    raises(stage := start(**resumed), times=2)
    relaunch = stage.finish.relaunch
    assert TYPO in relaunch.error and not stage.entries("halt")
    assert lost_to_bugs(Obstacles(hooks=relaunch.reason).protection, ()) == ["hooks and snapshots"]


@pytest.mark.parametrize(
    "state",
    [
        {"saved": CheckpointId(4, 0), "why_no_plain_resume": "it has --finetune"},
        {"saved": CheckpointId(2, 0), "snapshot_on_disk": SnapshotId(1, 4)},
    ],
)
def test_the_attempt_never_starts_over_or_behind_a_snapshot(start, state):
    stage = start(first_step=5, **state)
    stage.memory.clear()
    raises(stage, times=2)
    assert stage.finish.outcome == "halted" and "could not try without" in stage.finish.reason


@pytest.mark.parametrize(
    ("said", "tries"), [(None, False), ("it loads nothing", False), ("", True)]
)
def test_after_crashes_the_attempt_needs_a_ranks_word_that_the_base_model_loads(said, tries):
    stage = MegatronStage(shape_of(loads_base_model=True), runs=False)
    stage.report(0, PhaseDone(1, stage.ranks[0], RecoveryPhase.REBUILD, 0.0, said))
    crash_on_two_nodes(stage)
    assert bool(stage.finish and stage.finish.relaunch) == tries


@pytest.mark.parametrize("has_seen", [False, True])
def test_an_exception_before_the_flags_are_parsed_confirms_no_base_model(has_seen):
    stage = MegatronStage(shape_of(loads_base_model=True), runs=False)
    raises(stage, times=2, has_seen_load_flags=has_seen)
    assert bool(stage.finish.relaunch) == has_seen


def test_a_later_cuda_error_costs_only_the_snapshots_if_it_goes_with_them(start):
    stage = start()
    stage.commit(4)
    crash_on_two_nodes(stage)
    assert (stage.plan.resume_step, len(stage.ranks)) == (5, 6)
    assert "invalid argument" in stage.plan.megatron.banned_features["snapshots"]
    assert lost_to_bugs(None, stage.sent(FailureRecord)[-1].bans) == ["snapshots"]


def test_a_storage_error_gets_no_attempt_without_hooks(start):
    stage = start()
    while not stage.finish:
        raises(stage, "OSError: [Errno 116] Stale file handle")
    assert stage.finish.outcome == "halted" and "hooks" not in stage.finish.reason


@pytest.mark.parametrize("restarts", [0, 3])
def test_an_error_of_the_read_halts_after_max_restarts_and_bans_nothing(restarts):
    limits = LIMITS.model_copy(update={"max_restarts": restarts})
    stage = MegatronStage(limits=limits, per_node=6)
    raises(stage, ranks=[1], times=restarts + 1, is_in_read=True)
    assert (stage.finish.outcome, stage.plan.generation) == ("halted", restarts + 1)
    assert not stage.entries("bans")


def test_a_job_leaves_out_the_only_node_that_cannot_run_or_read_its_script(start):
    raises(stage := start(), ranks=[2, 3], times=2, is_in_read=True)
    assert {member.device.node for member in stage.ranks} == {0, 2}


def test_an_error_that_stays_halts_the_job_after_one_attempt(without_hooks):
    raises(stage := without_hooks(max_restarts=3), f"exit code 1: {TYPO}")
    assert stage.finish.reason == f"{FIRST}; the error also occurs without everstep's hooks"


def test_another_error_gets_its_restarts_and_does_not_hide_the_first(without_hooks):
    raises(stage := without_hooks(max_restarts=2), "exit code 1: KeyError: 'x'", times=3)
    assert stage.finish.reason.startswith(FIRST) and "KeyError" in stage.finish.reason


def test_a_command_that_has_trained_without_hooks_is_restarted_like_any_other(without_hooks):
    stage = without_hooks()
    stage.wait(LIMITS.progress_initial_seconds + 1)
    raises(stage, f"exit code 1: {TYPO}", times=2)
    assert stage.finish is None


@pytest.mark.parametrize("has_trained", [False, True])
def test_the_attempt_ends_if_it_hangs_at_its_start(has_trained):
    stage = MegatronStage(shape_of(only_restarts=True, fewest_replicas=3, error_with_hooks=FIRST))
    stage.wait(LIMITS.silent_seconds + has_trained * LIMITS.progress_initial_seconds + 1)
    for member in stage.ranks:
        stage.report(member.device.node, CommandWatched(1, member, is_silent=True))
    stage.wait(LIMITS.progress_initial_seconds)
    stage.answer()
    assert stage.finish is None if has_trained else stage.finish.reason.startswith(FIRST)
