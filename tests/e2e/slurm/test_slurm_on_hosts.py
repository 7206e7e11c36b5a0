"""The manual's batch script as sites run it: on real hosts, in Apptainer, as an ordinary user."""

import re
import sys
from contextlib import suppress

import psutil
import pytest

from everstep.elastic.snapshots.host_memory import RESERVE_BYTES
from everstep.trainer.tools.emulator.build import built_library
from everstep.trainer.tools.emulator.build import cache as emulator_cache
from tests.e2e.slurm import containers
from tests.e2e.slurm.batch_scripts import FLAGS, SETTINGS, in_apptainer, script_of_the_manual
from tests.e2e.slurm.cluster import require_slurm
from tests.e2e.slurm.on_hosts import NODE_MEGABYTES, slurm_on_hosts
from tests.e2e.torchrun.jobs import Job, until
from tests.emulator import tcp_nccl
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.oracle import words
from tests.hosts.hosts import PROGRAMS, Hosts

START_SECONDS = 600
"""On a busy machine, three nodes take minutes to import Megatron."""
SAY_ROOM = "from everstep.elastic.snapshots.host_memory import room; print(room() >> 20)"


@pytest.fixture
def slurmd_timeout():
    """Slurm's default, within which a test decides when a node is DOWN."""
    return 300


@pytest.fixture
def slurm(tmp_path, tmp_path_factory, slurmd_timeout):
    require_slurm()
    containers.require_apptainer()
    containers.build_image(tmp_path / "everstep.sif", tmp_path_factory.mktemp("image"))
    folder = tmp_path_factory.mktemp("slurm")
    folder.chmod(0o755)
    built_library()
    job_variables = variables(1) | tcp_nccl.variables(tmp_path / "nccl")
    with (
        Hosts(4, tmp_path, programs=[folder, emulator_cache()]) as hosts,
        slurm_on_hosts(folder, hosts, slurmd_timeout) as cluster,
    ):
        cluster.environment |= job_variables | containers.variables([*PROGRAMS, emulator_cache()])
        # Megatron insists on this.
        cluster.environment["CUDA_DEVICE_MAX_CONNECTIONS"] = "1"
        length = "--global-batch-size 6 --micro-batch-size 1 --train-iters 100000"
        cluster.environment["ARGS"] = " ".join(words(*FLAGS, length, "--save-interval 100000"))
        yield cluster


class BatchJob(Job):
    """A job of `nodes` replicas, which asks for two or three nodes and has begun to train."""

    def __init__(self, slurm, folder, nodes):
        super().__init__(folder)
        self._slurm = slurm
        script = in_apptainer(script_of_the_manual()).replace(SETTINGS, "")
        script = script.replace("--nnodes 2", f"--nnodes {nodes}")
        script = script.replace("pretrain_gated.py", "pretrain_slow.py")
        self.number = slurm.as_user(folder, "sbatch", "--parsable", input=script)
        self.wait_for(self.steps)

    def fields(self):
        return self._slurm.job(self.number)

    def output(self):
        return (self.folder / f"slurm-{self.number}.out").read_text()

    def wait_for(self, happened):
        def has_happened():
            assert self.fields()["JobState"] not in ("FAILED", "CANCELLED", "TIMEOUT"), self.logs()
            return happened()

        return until(has_happened, self.logs, START_SECONDS)

    def is_requeued(self, times):
        """Wait until the job is pending, and return the number of steps that it has committed."""
        self.wait_for(lambda: self.fields()["JobState"] == "PENDING")
        assert self.fields()["Restarts"] == str(times)
        return len(self.steps())

    def resumes_after(self, committed):
        self._slurm.shorten_hold(self.number)
        self.wait_for(lambda: len(self.steps()) > committed + 1)
        assert [line["step"] for line in self.steps()] == [*range(len(self.steps()))]
        assert not any(each["steps"] for each in self.entries("taken_back"))

    def task(self, node):
        """The process of `everstep megatron` on a node, or None."""
        for process in self._slurm.tasks(node):
            with suppress(psutil.NoSuchProcess):
                if "--slurm" in process.cmdline() and process.cmdline()[0] == sys.executable:
                    return process
        return None


@pytest.mark.parametrize("slurmd_timeout", [10])
def test_job_survives_a_killed_rank_its_time_limit_and_a_power_loss_of_its_first_node(
    slurm, tmp_path
):
    job = BatchJob(slurm, tmp_path, nodes=2)
    job.trains_on(0, 1)
    # A real OOM kill would be in the machine's kernel log, which the jobs of other tests read too.
    (tmp_path / "kill-n1").touch()
    job.wait_for(lambda: len(job.entries("plan")) > 1)
    job.wait_for(lambda: job.steps()[-1]["generation"] == job.entries("plan")[-1]["generation"])
    if slurm.cgroups:
        # Snapshots must allow for what the job already uses of its limit.
        step = "srun", f"--jobid={job.number}", "--overlap", "--nodes=1", "--ntasks=1"
        python = "apptainer", "exec", "--unsquash", "everstep.sif", "python", "-c", SAY_ROOM
        room = int(slurm.as_user(tmp_path, *step, *python))
        assert 0 < room < NODE_MEGABYTES - (RESERVE_BYTES >> 20) - 100

    slurm("scontrol", "update", f"JobId={job.number}", "EndTime=now+75")
    committed = job.is_requeued(1)
    assert job.entries("finish")[0]["reason"] == "the allocation is close to its time limit"
    slurm("scontrol", "update", f"JobId={job.number}", "TimeLimit=240")
    job.resumes_after(committed)
    assert not re.search("WARNING: (PATH lacks|The batch|A shell|The time limit)", job.output())

    slurm.hosts.power_off(0)
    job.trains_on(1, 2)
    job.wait_for(lambda: slurm.state(0).startswith("down"))
    slurm.as_user(tmp_path, "scancel", "--signal=USR1", job.number)
    committed = job.is_requeued(2)
    assert (
        int((tmp_path / "checkpoints/latest_checkpointed_iteration.txt").read_text()) == committed
    )
    assert not any(each["steps"] for each in job.entries("taken_back"))


def return_after_down(slurm, job, node):
    """Cut off a node until Slurm has removed it, and have the job reach it before Slurm does."""
    slurm.hosts.unplug(node)
    slurm.keep_from_slurmd(node)
    slurm.set_down(node)
    job.trains_on(*{*slurm.nodes} - {node})
    slurm.hosts.plug(node)


@pytest.mark.chaos
def test_node_rejoins_after_a_cut_but_not_after_slurm_has_set_it_down(slurm, tmp_path):
    job = BatchJob(slurm, tmp_path, nodes=3)
    slurm.hosts.unplug(0)
    job.trains_on(1, 2)
    slurm.hosts.plug(0)
    job.trains_on(0, 1, 2)

    return_after_down(slurm, job, 0)
    plans = len(job.entries("plan"))
    job.wait_for(lambda: not job.task(0) or len(job.entries("plan")) > plans)
    job.trains_on(1, 2)
    assert len(job.entries("plan")) == plans

    # Had n0 rejoined, n2 would now lack the snapshots of one of the others.
    job.task(1).kill()
    job.resumes_after(job.is_requeued(1))


@pytest.mark.chaos
def test_job_is_requeued_before_and_after_slurm_kills_its_batch_script(slurm, tmp_path):
    job = BatchJob(slurm, tmp_path, nodes=3)
    return_after_down(slurm, job, 0)
    # srun accepts connections, but does not return before Slurm kills the script.
    for process in slurm.tasks(0):
        with suppress(psutil.NoSuchProcess):
            if process.name() == "srun":
                process.suspend()
    slurm.as_user(tmp_path, "scancel", "--signal=USR1", job.number)
    job.resumes_after(job.is_requeued(1))

    # Slurm reaches this node, so its kill arrives at once.
    assert job.fields()["BatchHost"] == "n1"
    slurm.set_down(1)
    committed = job.is_requeued(2)
    assert "WTERMSIG 9" in (slurm.folder / "slurmctld.log").read_text()
    # Without accounting, Slurm 22.05 refuses to exclude n1, whose slurmd remembers the script.
    slurm.reboot(1)
    slurm("scontrol", "update", f"JobId={job.number}", "ExcNodeList=")
    job.resumes_after(committed)


@pytest.mark.chaos
def test_single_node_joins_in_the_jobs_container(slurm, tmp_path):
    slurm("scontrol", "update", "NodeName=n2", "State=DRAIN", "Reason=repair")
    job = BatchJob(slurm, tmp_path, nodes=2)
    slurm("scontrol", "update", "NodeName=n2", "State=RESUME")
    slurm.hosts.power_off(1)
    job.trains_on(0)
    job.trains_on(0, 1)
    assert "n2" in {each.get("host") for each in job.entries("workers_ready")}
    assert job.fields()["Restarts"] == "0"

    slurm.as_user(tmp_path, "scancel", job.number)
    until(lambda: not slurm("squeue", "-h", "--states=PENDING,RUNNING"), job.logs)
