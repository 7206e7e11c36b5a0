"""When a Slurm job forgets its attempts to grow, and so may try again at once."""

import json
from types import SimpleNamespace

import msgspec
import pytest

from everstep.elastic.allocation.requeues import RequeueRecord
from everstep.elastic.allocation.slurm_job import SlurmJob
from everstep.elastic.config.slurm import SlurmConfig
from everstep.elastic.store.job_clock import HostClocks
from tests.unit.elastic.run_files.scripted_run import Run

ENVIRONMENT = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_NODES": "4"}
TRIED_ONCE = RequeueRecord(slurm_job="7", fewest_nodes=3, attempts=1, throughput=0.75)


@pytest.mark.parametrize(
    ("throughput", "steps", "attempts"), [(1.0, 2, 0), (1.0, 0, 1), (0.75, 2, 1)]
)
def test_requeue_has_paid_if_the_job_trained_faster_before_the_first_look(
    tmp_path, throughput, steps, attempts
):
    run = Run(throughput=throughput).steps(steps, 1.0).fail().plan(throughput=0.75)
    run.entry("running", generation=run.generation).steps(2, 1.0)
    for name, entries in ("journal.jsonl", run.journal), ("steps.jsonl", run.lines):
        (tmp_path / name).write_text("".join(json.dumps(each) + "\n" for each in entries))
    (tmp_path / "allocations").mkdir()
    (tmp_path / "allocations/requeues.json").write_bytes(msgspec.json.encode(TRIED_ONCE))
    job = SlurmJob(ENVIRONMENT, tmp_path, HostClocks(""))

    spec = SimpleNamespace(cluster=SimpleNamespace(devices_per_node=1))
    job.look(spec, SlurmConfig(), forecast=lambda nodes: nodes / 4)

    assert job.record().attempts == attempts
