"""Job files under a real Slurm, with the batch script of `everstep slurm`."""

import asyncio
import json
import shlex
import subprocess
import sys
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import psutil
import pytest

from everstep.elastic.agent.agent import AgentStats
from everstep.elastic.agent.devices import DeviceState
from everstep.elastic.allocation.slurm import node_states, report_broken
from everstep.elastic.run_files.not_started import why_not_started
from everstep.health.events import DeviceId
from tests.e2e.slurm.batch_scripts import has_gpus
from tests.e2e.slurm.requeues import CHECK, check_failed_for_good, ends, start_again, with_hold
from tests.e2e.torchrun.endless import EndlessJob, node_variables
from tests.e2e.torchrun.jobs import until
from tests.support.launcher import EVERSTEP

__all__ = ["has_gpus"]


@pytest.fixture
def job(slurm, tmp_path):
    slurm.environment |= node_variables()
    return EndlessJob(tmp_path).write()


def submit(slurm, job, *options, without=""):
    script = slurm(EVERSTEP, "slurm", *job.words, "-o", f"{job.folder}/%j.out", *options)
    slurm("bash", "-n", input=script)
    slurm("sbatch", "--test-only", input=script)
    return slurm("sbatch", "--parsable", input=with_hold(script.replace(without, "")))


def drain_requests(job):
    return [(each["node"], each["reason"]) for each in job.entries("drain_requested")]


def leader(job):
    command = [EVERSTEP, "status", job.run_dir / "allocations/1/job0.yaml", "--json"]
    until(command[2].exists, job.logs)
    asked = partial(subprocess.run, command, capture_output=True)
    name = until(lambda: json.loads(asked().stdout or "{}").get("leader"), job.logs)
    return int(name[-1])


def depose(slurm, job, node):
    """Have the controller of another node lead; returns that node."""
    while (leading := leader(job)) == node:
        for each in slurm.tasks(node):
            with suppress(psutil.NoSuchProcess):
                if f"controller{node}" in each.cmdline():
                    each.kill()
    return leading


@pytest.mark.chaos
def test_a_job_follows_slurms_drains_and_survives_the_loss_of_its_leader(slurm, job):
    number = submit(slurm, job, "-N", "2-3", "--time=60")
    job.trains_on(0, 1)

    slurm.reset_connection(1)
    job.trains_on(0, 1)
    # /proc shows the variables that a process was started with. The agent has it, and so does the
    # copier of its logs, but no worker.
    until(lambda: len(slurm.tasks(1, having="SLURM_PTY_PORT")) == 2 < len(slurm.tasks(1)))

    # The spare replaces n1. None is left for n0, which the job leaves only for a fault.
    slurm("scontrol", "update", "NodeName=n1", "State=DRAIN", "Reason=new fans")
    job.trains_on(0, 2)
    slurm("scontrol", "update", "NodeName=n0", "State=DRAIN", "Reason=kernel update")
    slurm("scontrol", "update", "NodeName=n2", "State=DRAIN", "Reason=NHC: Xid 79")
    job.trains_on(0, 1)
    slurm("scontrol", "update", "NodeName=n[0-2]", "State=RESUME")
    asked = [(1, "Slurm: new fans on n1"), (1, ""), (2, "Slurm: NHC: Xid 79 on n2"), (2, "")]
    until(lambda: drain_requests(job) == asked, lambda: drain_requests(job))
    assert not job.entries("failure")

    leading = depose(slurm, job, 0)
    slurm.lose(leading)
    job.trains_on(0, 3 - leading)
    assert job.entries("took_over")
    slurm(EVERSTEP, "stop", job.run_dir, "--save")
    assert ends(slurm, job, number) == ("FAILED", "18:0", "0"), job.logs()
    job.check_like_stock()


@pytest.mark.chaos
def test_without_the_variable_a_reset_connection_kills_the_step_and_the_job_is_requeued(
    slurm, job, tmp_path
):
    job.write("--save-interval 2")
    number = submit(slurm, job, "-N2", without="SLURM_PTY_PORT=0")
    saved = until(lambda: job.entries("checkpoint"), job.logs)[-1]["step"]
    slurm.reset_connection(1)
    assert ends(slurm, job, number)[::2] == ("PENDING", "1"), job.logs()
    said = (tmp_path / f"{number}.out").read_text()
    assert "aborting, io error with slurmstepd on node 1" in said
    assert "srun ended with code 137" in said and "Put SLURM_PTY_PORT=0 before srun" in said
    noted = (job.run_dir / f"allocations/srun-died-{number}").read_text()
    assert int(noted.removeprefix("checkpoint ")) >= saved


def test_a_job_that_is_cancelled_before_it_trains_is_not_requeued(slurm, job, tmp_path):
    script = slurm(EVERSTEP, "slurm", *job.words, "-N2", f"-o{tmp_path}/1.out")
    # The tasks die of the signal, as agents do while they import.
    script = script.replace(f"{sys.executable} -m everstep", "sh -c 'touch $0; exec sleep 1d' up")
    number = slurm("sbatch", "--parsable", input=script)
    until((slurm.folder / "up").exists)
    slurm("scancel", number)
    assert ends(slurm, job, number)[::2] == ("CANCELLED", "0"), job.logs()
    assert "srun ended with code 143" in (tmp_path / "1.out").read_text()


def test_a_refused_job_says_so_once_and_is_not_queued_again(slurm, job, tmp_path):
    job.write(nodes=3, cluster={"network": "ib9"})
    options = "--submit", "-N3", "--parsable", f"--output={tmp_path}/1.out"
    number = slurm(EVERSTEP, "slurm", *job.words, *options).split()[-1]
    until((tmp_path / "1.out").exists)
    assert ends(slurm, job, number) == ("FAILED", "2:0", "0"), job.logs()
    assert (tmp_path / "1.out").read_text().count("On n0, n1, n2: cluster.network: This host") == 1
    assert "On n0, n1, n2: cluster.network" in why_not_started(job.run_dir)
    check_failed_for_good(slurm, number)


def test_a_node_that_sees_another_directory_is_named_and_so_are_missing_options(
    slurm, job, tmp_path
):
    job.write(health={"spawn_timeout_seconds": 15})
    task = f"exec {EVERSTEP} agent --slurm {job.config} --run-dir {tmp_path}/$((SLURM_NODEID / 2))"
    options = "-N3", "--gpus-per-node=1", f"-o{tmp_path}/1.out"
    wrapped = f"srun sh -c {shlex.quote(task)}"
    number = slurm("sbatch", "--parsable", *options, "--wrap", wrapped)
    until((tmp_path / "1.out").exists)
    assert ends(slurm, job, number) == ("FAILED", "2:0", "0"), job.logs()
    said = (tmp_path / "1.out").read_text()
    assert said.count("refused") == 1 and f"refused: n2 did not register in {tmp_path}/0" in said
    assert "lacks #SBATCH --no-kill" in said and "end the job. Pass --no-kill" in said


def test_a_broken_device_is_reported_and_its_node_is_not_left(slurm, monkeypatch):
    monkeypatch.setenv("SLURM_CONF", slurm.environment["SLURM_CONF"])
    device = DeviceId(1, 5)
    injected, real = (
        AgentStats(
            1, None, {device: DeviceState.FAILED}, {(device, kind): 1}, 0.0, 0, fault_has_fired
        )
        for kind, fault_has_fired in (("process_exit", True), ("xid", False))
    )
    asyncio.run(report_broken(SimpleNamespace(stats=iter((injected, real)).__next__), "n1", 0))
    assert slurm("sinfo", "-h", "-n", "n1", "-o", "%T %E") == "drained everstep: device 5 xid"
    assert node_states()["n1"].reason == ""


@pytest.mark.chaos
def test_a_second_allocation_is_refused_and_scancel_saves_the_first(slurm, job, tmp_path):
    job.write(nodes=1)
    number = submit(slurm, job, "-N1")
    job.trains_on(0)
    second = submit(slurm, job, "-N1")
    until(lambda: slurm.job(second)["ExitCode"] == "2:0", job.logs)
    assert f"in use by Slurm job {number}.0" in (tmp_path / f"{second}.out").read_text()

    slurm("scancel", number)
    assert ends(slurm, job, number) == ("CANCELLED", "18:0", "0"), job.logs()
    job.check_like_stock()


@pytest.mark.chaos
def test_a_bad_node_is_a_spare_after_a_requeue_and_can_be_excluded(slurm, job, tmp_path):
    (tmp_path / "site_checks.py").write_text(CHECK)
    slurm.environment |= {
        "EVERSTEP_BAD_NODES": str(tmp_path / "bad-nodes"),
        "PYTHONPATH": f"{slurm.environment['PYTHONPATH']}:{tmp_path}",
    }
    checks = {"extra_checks": ["site_checks:fans"], "extra_check_seconds": 1}
    job.write(health=checks)
    bad_nodes = partial(slurm, EVERSTEP, "health", "bad-nodes", "--names")
    number = submit(slurm, job, "-N", "3", "--time=60")
    job.trains_on(0, 1)
    (tmp_path / "n0.broken").touch()
    job.trains_on(1, 2)
    (tmp_path / "n0.broken").unlink()

    slurm("scancel", "--signal=USR1", number)
    assert ends(slurm, job, number)[0] == "PENDING"
    earlier = len(job.entries("plan"))
    start_again(slurm, number)
    job.trains_on(1, 2)
    assert "failed in earlier jobs are spares (node0)" in job.entries("plan")[earlier]["reason"]
    slurm("scancel", number)
    ends(slurm, job, number)

    def nodes_of_next_job():
        options = "--parsable", "--wait", "-N1-3", f"--exclude={bad_nodes()}", "--wrap=true"
        return slurm.job(slurm("sbatch", *options))["NodeList"]

    assert nodes_of_next_job() == "n[1-2]"
    slurm(EVERSTEP, "health", "forget", "n0")
    assert nodes_of_next_job() == "n[0-2]"
