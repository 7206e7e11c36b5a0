"""Real jobs that consolidate failures, defer samples and shard by query head."""

import json
from random import Random

import pytest
from data_sets import write_set

from everstep.elastic.checkpoint.folder import list_checkpoints
from tests.own_loop.jobs.checks import check_like_calm
from tests.own_loop.jobs.sequences import FAULTS, random_faults
from tests.own_loop.jobs.test_sequences import JOB
from tests.support.launcher import ONE_PIECE, run_job

pytestmark = pytest.mark.chaos

IN_NODES = (
    *("cluster.nodes=6", "cluster.devices_per_node=2", "cluster.tensor_across_nodes=false"),
    *("parallel.tensor=2", "parallel.pipeline=2", "parallel.replicas=3"),
)
LOSSES = [
    {"at_step": 1 + n, "kind": "sigkill", "target": {"replica": n, "stage": n, "slot": n}}
    for n in range(2)
]


def with_tokens(folder):
    """Samples that follow each other in one order, whatever the size of a step."""
    rng = Random(0)
    documents = [[rng.randrange(50) for _ in range(rng.randint(5, 90))] for _ in range(900)]
    path = write_set(folder / "tokens", documents)
    return [f"data={{kind: megatron, path: {path}}}", "train.schedule_by_samples=true"]


def given_the_same_sizes(run, folder, settings):
    """The job in one piece, told how large each step is. Asserts that `run` left no gaps."""
    full = run.steps[0]["tokens"] // 16
    sizes = [step.get("samples", full) for step in run.steps]
    for number, step in enumerate(run.steps):
        assert step.get("first_sample", number * full) == sum(sizes[:number])
    assert min(sizes) < full
    ramp = json.dumps([{"samples": size, "steps": 1} for size in sizes])
    return run_job(folder, overrides=[*settings, *ONE_PIECE, f"train.batch_ramp={ramp}"])


@pytest.mark.parametrize("divided", [False, True])
def test_all_three_change_nothing_and_the_job_goes_on_at_another_layout(tmp_path, divided):
    job = [*with_tokens(tmp_path), "train.steps=50", "train.seq_length=16", "model.hidden_size=32"]
    job += ["model.num_query_groups=1", "train.global_batch_size=24", "train.micro_batch_size=4"]
    job += ["checkpoint.every_steps=45", f"train.shard_optimizer={divided}"]
    run = run_job(tmp_path / "hit", LOSSES, [*job, *IN_NODES, "train.batch_tolerance=0.2"])
    assert run.exit_code == 0, run.output
    calm = given_the_same_sizes(run, tmp_path / "calm", [*job, "train.shard_optimizer=false"])
    check_like_calm(run, calm, tolerance=1e-9, failures=2)
    assert [e["sample_digest"] for e in run.steps] == [e["sample_digest"] for e in calm.steps]
    *_, recovered, gathered = (each for each in run.journal if each["event"] == "plan")
    assert recovered["degrees"] == [[1, 1], [1, 1], [2, 2]]
    assert gathered["degrees"] == [[2, 2], [1, 1], [2, 2]] and "consolidated" in gathered["reason"]
    assert not gathered["redone"] and gathered["throughput"] > recovered["throughput"]

    saved, was = list_checkpoints(str(run.directory / "checkpoints"))[-1].manifest, run.steps[45]
    assert (saved.step, saved.format, saved.position) == (44, 3, was["first_sample"])
    # It is refused unless the digest of what is read is that of the weights that were saved.
    other = [*ONE_PIECE, "checkpoint.from_step=44", "train.shard_optimizer=false"]
    again = run_job(tmp_path / "hit", overrides=[*job, *other])
    assert again.exit_code == 0, again.output
    now = again.steps[45]
    assert (now["first_sample"], now["samples"]) == (was["first_sample"], 24)
    assert now["learning_rate"] == was["learning_rate"]


def test_twenty_random_faults_skip_no_sample_and_repeat_none(tmp_path):
    job = [*JOB, *with_tokens(tmp_path), "train.global_batch_size=12", "train.micro_batch_size=4"]
    tolerant = [*job, "train.batch_tolerance=0.2", "store.kind=etcd"]
    run = run_job(tmp_path / "hit", random_faults(7), tolerant)
    assert run.exit_code == 0 and run.summary["lost_steps"] == 0, run.output
    assert sum(entry["event"] == "fault_injected" for entry in run.journal) == FAULTS
    calm = given_the_same_sizes(run, tmp_path / "calm", job)
    for ours, theirs in zip(run.steps, calm.steps, strict=True):
        assert ours["sample_digest"] == theirs["sample_digest"]
        assert ours["loss"] == pytest.approx(theirs["loss"], abs=1e-9)
