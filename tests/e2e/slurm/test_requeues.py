"""With the manual's batch script, a job asks a real Slurm for its next allocation."""

import json
import shutil
from datetime import datetime

import pytest

from everstep.elastic.allocation.slurm_job import END_FILE, SlurmJob
from everstep.elastic.store.job_clock import HostClocks
from tests.e2e.slurm.batch_scripts import chained, has_gpus, script_of_the_manual
from tests.e2e.slurm.requeues import ends, job, wait_for_steps
from tests.e2e.torchrun.jobs import until
from tests.gpu.conftest import _gpus
from tests.support.launcher import EVERSTEP

__all__ = ["_gpus", "has_gpus", "job"]

BY_THE_CLOCK = "the allocation is close to its time limit"


def submit(slurm, job, *options, nodes=2, settings=(), wrapper=""):
    checks = "health.extra_checks=[site_checks:fans]", "health.extra_check_seconds=1"
    own = " ".join(f"--set '{each}'" for each in (*checks, "health.policy=policy.yaml", *settings))
    script = script_of_the_manual(nodes, spares=0)
    script = script.replace("everstep megatron", f"{wrapper} everstep megatron {own}")
    options = "--parsable", "--output=job.out", *options
    number = slurm("sbatch", *options, input=script, cwd=job.folder)
    until((job.folder / "job.out").exists)
    return number


def start_next(slurm, job, number):
    """Wait for a requeue, and return the job's new nodes."""
    until(lambda: slurm.job(number)["JobState"] != "RUNNING", job.logs, 600)
    assert ends(slurm, job, number)[0] == "PENDING", job.logs()
    if "down" in slurm("sinfo"):
        # Without accounting, Slurm 22.05 refuses to update a job that has lost a node.
        slurm.shorten_hold(number)
    until(lambda: slurm.job(number)["JobState"] == "RUNNING", lambda: slurm.job(number), 90)
    return slurm.job(number)["NodeList"]


def reasons_for_saves(job):
    """Check that no iteration was lost, and return why each allocation has ended."""
    assert not any(each["steps"] for each in job.entries("taken_back"))
    steps = [line["step"] for line in job.steps()]
    assert steps == [*range(len(steps))]
    assert {each["outcome"] for each in job.entries("finish")} == {"saved"}
    return [each["reason"] for each in job.entries("finish")]


def test_job_trades_a_broken_node_for_an_idle_one_and_saves_by_the_clock_behind_a_shell(slurm, job):
    number = submit(slurm, job, "--nodes=1-2", wrapper="""sh -c '"$@"; exit' -""")
    wait_for_steps(job)
    (job.folder / "n1.broken").touch()
    assert start_next(slurm, job, number) == "n[0,2]"
    assert slurm.job(number)["ExcNodeList"] == "n1"
    wait_for_steps(job)
    assert job.steps()[-1]["degrees"] == [[1], [1]]
    record = job.run_dir / "allocations/requeues.json"
    until(lambda: json.loads(record.read_text())["attempts"] == 0, record.read_text)

    slurm("scontrol", "update", f"JobId={number}", "EndTime=now+75")
    assert ends(slurm, job, number)[::2] == ("PENDING", "2"), job.logs()
    to_grow, at_the_limit = reasons_for_saves(job)
    assert "a requeue can add n2, and raise the throughput from 50% to 100%" in to_grow
    assert at_the_limit == BY_THE_CLOCK
    assert "Start everstep with `exec`" in (job.folder / "job.out").read_text()


def test_job_that_still_saves_at_its_end_time_is_requeued_unless_it_was_cancelled(
    slurm, tmp_path, monkeypatch
):
    monkeypatch.setenv("SLURM_CONF", slurm.environment["SLURM_CONF"])
    (tmp_path / "allocations").mkdir()
    sbatch = "sbatch", "--parsable", "--requeue", "--wrap=tail -f /dev/null"
    cancelled = slurm(*sbatch)
    running = slurm(*sbatch)
    until(lambda: slurm("squeue", "-h", "-o", "%T").split() == ["RUNNING", "RUNNING"])
    slurm("scancel", cancelled)

    for number in cancelled, running:
        environment = {"SLURM_JOB_ID": number, "SLURM_STEP_NUM_NODES": "1", END_FILE: "end"}
        SlurmJob(environment, tmp_path, HostClocks("")).requeue_before_timeout()

    until(lambda: "COMPLETING" not in slurm("squeue", "-h", "-o", "%T"))
    assert slurm.job(running)["JobState"] == "PENDING"
    assert slurm.job(cancelled)["JobState"] == "CANCELLED"


@pytest.mark.chaos
def test_job_saves_before_its_time_limit_without_slurms_commands(slurm, job):
    (programs := job.folder / "bin").mkdir()
    for name in "openssl", "sh", "make", "g++":
        (programs / name).symlink_to(shutil.which(name))
    container = f"env PATH={EVERSTEP.parent}:{programs}"
    number = submit(slurm, job, "--time=4", nodes=1, wrapper=container)
    limit = datetime.fromisoformat(slurm.job(number)["EndTime"]).timestamp()
    wait_for_steps(job)
    assert ends(slurm, job, number)[::2] == ("PENDING", "1"), job.logs()
    assert reasons_for_saves(job) == [BY_THE_CLOCK]
    assert job.entries("finish")[0]["at"] < limit
    assert "time limit is unknown" not in (job.folder / "job.out").read_text()


@pytest.mark.chaos
def test_job_that_cannot_shrink_requeues_and_then_waits_in_the_queue_for_its_size(slurm, job):
    slurm("scontrol", "update", "NodeName=n2", "State=DRAIN", "Reason=repair")
    settings = "parallel.min_replicas=2", "slurm.replace_nodes=false"
    number = submit(slurm, job, "--nodes=1-2", settings=settings)
    wait_for_steps(job)
    slurm.lose(1)
    assert start_next(slurm, job, number) == "n0"
    assert ends(slurm, job, number)[::2] == ("PENDING", "2"), job.logs()
    assert "The job asks Slurm for NumNodes=2" in (job.folder / "job.out").read_text()
    slurm("scontrol", "update", "NodeName=n2", "State=RESUME")
    assert start_next(slurm, job, number) == "n[0,2]"
    wait_for_steps(job)
    (reason,) = reasons_for_saves(job)
    assert "no GPUs arrived within 15" in reason


@pytest.mark.chaos
def test_gpu_that_breaks_before_the_first_iteration_costs_no_wait_for_single_nodes(slurm, job):
    (job.folder / "hold-0").touch()
    number = submit(slurm, job, settings=["parallel.min_replicas=2"])
    until((job.folder / "reached-0").exists, job.logs, 600)
    (job.folder / "n1.broken").touch()
    until(lambda: job.entries("failure"), job.logs)
    (job.folder / "hold-0").unlink()
    assert start_next(slurm, job, number) == "n[0,2]"
    (finish,) = job.entries("finish")
    assert "no single node is coming" in finish["reason"]


@pytest.mark.chaos
def test_saved_run_resumes_on_one_node_after_losing_the_node_with_its_script_and_etcd(slurm, job):
    slurm("scontrol", "update", "NodeName=n2", "State=DRAIN", "Reason=repair")
    number = submit(slurm, job, "--nodes=1-2")
    wait_for_steps(job)
    slurm.lose(0)
    assert start_next(slurm, job, number) == "n1"
    wait_for_steps(job)
    assert not any(each["steps"] for each in job.entries("taken_back"))
    assert job.steps()[-1]["degrees"] == [[1]]


@pytest.mark.chaos
def test_next_job_of_a_chain_resumes_the_run_and_a_stop_cancels_the_rest(slurm, job):
    script = chained(script_of_the_manual(1, spares=0))
    sbatch = "sbatch", "--parsable", "--job-name=gpt", "--dependency=singleton"
    first, second, third = (slurm(*sbatch, input=script, cwd=job.folder) for _ in range(3))
    wait_for_steps(job)
    slurm("scancel", "--signal=USR1", first)
    until(lambda: slurm.job(second)["JobState"] == "RUNNING", job.logs)
    wait_for_steps(job)
    slurm(EVERSTEP, "stop", job.run_dir, "--save")
    assert ends(slurm, job, second) == ends(slurm, job, first) == ("FAILED", "18:0", "0")
    assert slurm.job(third)["JobState"] == "CANCELLED"
    assert len(reasons_for_saves(job)) == 2
