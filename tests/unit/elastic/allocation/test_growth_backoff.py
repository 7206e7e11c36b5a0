"""How long a Slurm job waits before it requeues to grow."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from everstep.elastic.allocation import requeues, slurm
from everstep.elastic.allocation.requeues import Partition, RequeueRecord
from everstep.elastic.allocation.single_nodes import Single, SingleNodes
from everstep.elastic.allocation.slurm_job import END_FILE, SlurmJob
from everstep.elastic.config.slurm import SlurmConfig
from everstep.elastic.store.job_clock import HostClocks
from tests.unit.elastic.run_files.scripted_run import Run

ENVIRONMENT = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_NODES": "4"}
TRIED_ONCE = RequeueRecord(slurm_job="7", fewest_nodes=3, attempts=1, throughput=0.75)
SIZES = {
    "cluster.devices_per_node": 1,
    "checkpoint.grace_seconds": 600,
    "health.bad_nodes_file": None,
    "shape.steps": 1000,
    "shape.workers": 4,
}


def write(run, tmp_path):
    for name, entries in ("journal.jsonl", run.journal), ("steps.jsonl", run.lines):
        (tmp_path / name).write_text("".join(json.dumps(each) + "\n" for each in entries))
    (tmp_path / "allocations").mkdir()


@pytest.mark.parametrize(
    ("throughput", "steps", "attempts"), [(1.0, 2, 0), (1.0, 0, 1), (0.75, 2, 1)]
)
def test_requeue_has_paid_if_the_job_trained_faster_before_the_first_look(
    tmp_path, throughput, steps, attempts
):
    run = Run(throughput=throughput).steps(steps, 1.0).fail().plan(throughput=0.75)
    run.entry("running", generation=run.generation).steps(2, 1.0)
    write(run, tmp_path)
    (tmp_path / "allocations/requeues.json").write_bytes(msgspec.json.encode(TRIED_ONCE))
    job = SlurmJob(ENVIRONMENT, tmp_path, HostClocks(""))

    spec = SimpleNamespace(cluster=SimpleNamespace(devices_per_node=1))
    job.look(spec, SlurmConfig(), forecast=lambda nodes: nodes / 4)

    assert job.record().attempts == attempts


@pytest.fixture
def look(tmp_path, monkeypatch):
    """A job that lacks node 1 looks at a partition in which a node is idle from second 300 on."""
    run = Run().steps(2, 1.0).fail().plan(throughput=0.75)
    write(run.entry("running", generation=run.generation).steps(2, 1.0), tmp_path)
    now = 0
    clocks = HostClocks("")
    monkeypatch.setattr(HostClocks, "monotonic", lambda _: now)
    job = SlurmJob(ENVIRONMENT | {END_FILE: "end", "SLURM_STEP_NODELIST": ""}, tmp_path, clocks)
    job.single_nodes = SingleNodes(start_seconds=600)
    monkeypatch.setattr(slurm, "ask", lambda *_: "")
    monkeypatch.setattr(slurm, "read_partition", lambda *_: Partition(*[frozenset()] * 3))
    monkeypatch.setattr(requeues, "reason_to_grow", lambda *_: "n5 is idle" if now >= 300 else "")
    spec = Mock(save=str(tmp_path), **SIZES)

    def look(seconds, singles, *, is_refused=False, **settings):
        nonlocal now
        now = seconds
        job.single_nodes.observe(singles, {1}, now)
        for node in job.single_nodes.to_submit():
            job.single_nodes.count_try(node, is_refused=is_refused)
        return job.look(spec, SlurmConfig(**settings), forecast=None)

    return look


@pytest.mark.parametrize(("single_starts", "requeued_at"), [(True, None), (False, 420)])
def test_pending_single_node_gets_time_to_take_a_node_that_has_become_idle(
    look, single_starts, requeued_at
):
    def requeues_at(now):
        state = "RUNNING" if single_starts and now >= 360 else "PENDING"
        return look(now, [Single(8, 1, state)], requeue_to_grow=True)

    assert next(filter(requeues_at, range(0, 600, 30)), None) == requeued_at


@pytest.mark.parametrize(("refusals", "requeued_at"), [(3, 360), (2, None)])
def test_by_default_only_a_last_try_that_is_refused_leads_to_a_requeue(look, refusals, requeued_at):
    def requeues_at(now):
        return look(now, [], is_refused=now < 300 + 30 * refusals)

    assert next(filter(requeues_at, range(300, 600, 30)), None) == requeued_at
