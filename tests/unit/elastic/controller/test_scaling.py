"""The size of a job: which ones it may have, and when the controller changes it."""

from dataclasses import replace

import pytest
from builders import DEMO
from journals import entry_of
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.planning.shape.job_shape import ReplicaRange
from everstep.elastic.planning.sizes import size_problem
from everstep.elastic.protocol.messages import ScaleRequested
from everstep.elastic.protocol.plan import Action
from everstep.elastic.run_files.job_stats import JobStats
from everstep.health.events import DeviceId
from everstep.trainer.config.file import ConfigError, load


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def start(request):
    """A job of TP2 replicas, each on a node of its own, with the nodes of its largest size."""

    def started(first, most, **shape):
        shape = replace(shape_of(replicas=first, **shape), scaling=ReplicaRange(first, 1, most))
        further = (most - first) * shape.tensor * shape.stages
        stage = MegatronStage(shape, spares=further, successors=request.param)
        stage.commit(0)
        return stage

    return started


def ask(stage, replicas):
    stage.handle(ScaleRequested(f"{len(stage.effects)}", replicas, "a test"))


def follow(stage):
    """The job restarts if it wants to, and commits a step. Returns its number of replicas."""
    stage.wait()
    if stage.controller.generation > stage.plan.generation:
        stage.answer()
        stage.run()
        stage.commit(stage.plan.resume_step)
        stage.wait()
    return len(stage.plan.rows)


def nodes(stage):
    return [member.device.node for member in stage.ranks[::2]]


def test_without_a_request_the_job_follows_its_nodes_and_is_degraded_below_its_first_size(start):
    stage = start(2, 4)
    assert (len(stage.plan.rows), follow(stage)) == (2, 4)
    for node, throughput in (1, 1.0), (3, 1.0), (2, 0.5):
        stage.lose_node(node)
        follow(stage)
        assert stage.plan.throughput == throughput


def test_it_does_not_restart_for_nodes_that_would_not_shorten_its_step(start):
    assert follow(start(2, 3, batch=4)) == 2


def test_a_requested_size_stays_through_refusals_and_failures(start):
    stage = start(4, 4)
    ask(stage, 2)
    ask(stage, 9)
    assert follow(stage) == 2 and stage.plan.action is Action.RESIZE and not stage.plan.redone
    assert stage.entries("scaled")[-1]["free"] == (2, 3)
    stage.lose_node(0)
    assert follow(stage) == 2 and stage.plan.throughput == 1 and 0 not in nodes(stage)
    ask(stage, 4)
    assert follow(stage) == 3
    stage.node_returns(0)
    assert follow(stage) == 4


def test_a_pipeline_is_packed_in_the_order_of_megatrons_ranks(start):
    stage = start(3, 3, stages=2)
    ask(stage, 2)
    follow(stage)
    assert [member.device for member in stage.ranks] == list(stage.devices[:8])


def test_a_job_that_cannot_train_at_the_new_size_returns_to_the_one_before(start):
    stage = start(3, 3)
    ask(stage, 1)
    stage.wait()
    stage.answer()
    # Each leader counts the failures anew.
    stage.successors = False
    for _ in range(2):
        stage.run()
        stage.raises(1, 0, 1, error="ValueError: no memory")
    assert stage.finish is None and nodes(stage) == [0, 1, 2] and not stage.entries("scaled")
    (reverted,) = stage.entries("scale_reverted")
    assert reverted["wanted"] == 3 and "no memory" in reverted["reason"]


def test_only_the_slots_of_the_present_size_can_be_vacant(start):
    stage, step_metrics = start(3, 3), JobStats()
    ask(stage, 2)
    follow(stage)
    stage.lose_node(2)
    stage.kill(DeviceId(1, 0))
    follow(stage)
    for plan in stage.entries("plan"):
        step_metrics.add(entry_of("plan", plan))
    assert (step_metrics.replicas, step_metrics.active, len(step_metrics.members)) == (2, 2, 4)


@pytest.mark.parametrize(
    ("shape", "limits", "replicas", "words"),
    [
        (shape_of(), ReplicaRange(3, 2, 4), 5, "at most 4 replicas; ask for 4 or fewer"),
        (shape_of(), ReplicaRange(3, 2, 4), 1, "at least 2 replicas; ask for 2 or more"),
        (shape_of(replicas=4, replicas_together=2), ReplicaRange(4, 1, 4), 3, "ask for 2 or 4"),
        (
            shape_of(),
            ReplicaRange(3, 1, 3, why_fixed="FSDP"),
            2,
            "only run with its 3 replicas: FSDP",
        ),
    ],
)
def test_a_size_that_does_not_fit_is_refused_with_the_remedy(shape, limits, replicas, words):
    assert words in size_problem(replace(shape, scaling=limits), replicas)


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("max_replicas=1", "less than the 2 replicas"),
        ("min_replicas=3", "more than the 2 replicas"),
        ("max_replicas=999", "microbatches of a step are too few for 999"),
    ],
)
def test_a_range_that_cannot_work_is_refused_at_the_start(setting, words):
    with pytest.raises(ConfigError, match=words):
        load(DEMO, [f"parallel.{setting}"])
