"""A job under a real Slurm gets single nodes in place of those that it lacks."""

import re
from contextlib import suppress

import psutil
import pytest

from tests.e2e.slurm.batch_scripts import FLAGS, has_gpus, script_of_the_manual
from tests.e2e.slurm.cluster import kill
from tests.e2e.slurm.requeues import ends, start_again, with_hold
from tests.e2e.torchrun.endless import EndlessJob, node_variables
from tests.e2e.torchrun.jobs import Job, until
from tests.gpu.stock_megatron.oracle import words
from tests.support.launcher import EVERSTEP

__all__ = ["has_gpus"]

HEALTH = {"lease_seconds": 8}
QUICK = "--nproc-per-node 1 --set health.lease_seconds=8 --set slurm.sinfo_seconds=1"


@pytest.fixture
def node_count():
    return 4


@pytest.fixture
def job(slurm, tmp_path):
    slurm.environment |= node_variables()
    return EndlessJob(tmp_path)


def submit(slurm, job, *options, first_line=""):
    """The options are on sbatch's command line, so a single node cannot get them by the script."""
    script = slurm(EVERSTEP, "slurm", *job.words, "-o", f"{job.folder}/main.out")
    script = script.replace("\ncd ", f"\n{first_line}\ncd ")
    options = "--parsable", "--gres=gpu:1", "--time=60", *options
    return slurm("sbatch", *options, input=with_hold(script))


def singles(slurm, main, state):
    jobs = slurm("squeue", "-h", "-o", "%i", f"--states={state}", "--sort=i").split()
    return [number for number in jobs if number != main]


def the_single(slurm, job, main, state):
    (number,) = until(lambda: singles(slurm, main, state), job.logs, 600)
    return number


def trains_with(job, replicas):
    before = len(job.steps())
    until(lambda: any(len(it["degrees"]) == replicas for it in job.steps()[before:]), job.logs, 600)


def is_warned(job):
    logs = *job.folder.glob("*.out"), *job.run_dir.glob("logs/agent*.log")
    return any("`sbatch --test-only` has refused" in log.read_text() for log in logs)


def drain(slurm, nodes):
    slurm("scontrol", "update", f"NodeName={nodes}", "State=DRAIN", "Reason=repair")


def test_single_node_replaces_a_lost_one_and_its_cancellation_costs_only_that_node(slurm, job):
    job.write(health=HEALTH)
    name = "it's $(touch run) Account=other"
    main = submit(slurm, job, "-N2", f"--job-name={name}", "--exclude=n2")
    trains_with(job, 2)

    slurm.lose(1)
    first = the_single(slurm, job, main, "RUNNING")
    ours, theirs = slurm.job(main), slurm.job(first)
    assert (theirs["NodeList"], theirs["TresPerNode"]) == ("n3", ours["TresPerNode"])
    assert theirs["EndTime"] <= ours["EndTime"]
    assert slurm("squeue", "-h", "-o", "%j", "-j", first) == name
    trains_with(job, 1)
    trains_with(job, 2)

    drain(slurm, "n3")
    slurm("scancel", first)
    second = the_single(slurm, job, main, "PENDING")
    trains_with(job, 1)

    slurm(EVERSTEP, "stop", job.run_dir, "--save")
    assert ends(slurm, job, main) == ("FAILED", "18:0", "0"), job.logs()
    # Slurm lists a cancelled job as COMPLETING until its last process has ended.
    until(lambda: not singles(slurm, main, "COMPLETING"), job.logs)
    assert singles(slurm, main, "all") == singles(slurm, main, "CANCELLED") == [first, second]
    assert not job.entries("restart")
    assert not any(each["steps"] for each in job.entries("taken_back"))


@pytest.mark.chaos
@pytest.mark.parametrize("place", ["script", "command line"])
@pytest.mark.parametrize(
    "options",
    [
        "--ntasks=2 --cpus-per-task=2 --gpus-per-node=1",
        "--gpus=2",
        "--ntasks=2 --gpus-per-task=1",
        "--mem-per-gpu=100M --gpus-per-node=1",
        "--hold --gpus-per-node=1",
    ],
)
def test_lost_node_is_replaced_without_a_requeue_whatever_the_job_asks_for(
    slurm, job, options, place
):
    """The command has no hooks, which spares each case the start of Megatron."""
    command = (
        'echo "$SLURMD_NODENAME has $SLURM_GPUS_ON_NODE of $WORLD_SIZE"; exec tail -f /dev/null'
    )
    script = script_of_the_manual(2, spares=0, settings=QUICK)
    script = re.sub("--nodes=.*", f"--nodes=2 {options if place == 'script' else ''}", script)
    script = re.sub(r"\S+pretrain_gated.*", f"--no-python sh -c '{command}'", script)
    script = script.replace("--set slurm.requeue_to_grow=true", "--max-restarts 3")
    given = options.split() if place == "command line" else ()
    main = slurm("sbatch", "--parsable", "--time=60", *given, input=script, cwd=job.folder)
    if "--hold" in options:
        slurm("scontrol", "release", main)

    def runs_on(node):
        logs = job.run_dir.glob("logs/node*.log")
        return any(f"n{node} has 1 of 2" in log.read_text() for log in logs)

    until(lambda: runs_on(0) and runs_on(1), job.logs)
    slurm.lose(1)
    until(lambda: runs_on(2), job.logs)

    ours, theirs = slurm.job(main), slurm.job(the_single(slurm, job, main, "RUNNING"))
    assert (ours["JobState"], ours["Restarts"]) == ("RUNNING", "0")
    assert (theirs["NumNodes"], theirs["NumTasks"]) == ("1", "1")
    for field in "CPUs/Task", "MemPerTres", "TresPerTask":
        assert theirs.get(field) == ours.get(field)
    assert not is_warned(job)


@pytest.mark.chaos
def test_job_warns_of_a_site_that_refuses_single_nodes_and_requeues_in_their_place(slurm, job):
    job.write(health=HEALTH)
    slurm("scontrol", "update", "PartitionName=main", "MinNodes=2")
    main = submit(slurm, job, "-N2")
    trains_with(job, 2)
    until(lambda: is_warned(job), job.logs)

    slurm.lose(1)
    until(lambda: slurm.job(main)["Restarts"] == "1", job.logs, 600)
    assert [each["outcome"] for each in job.entries("finish")] == ["saved"]
    assert not singles(slurm, main, "all")


@pytest.mark.chaos
def test_first_node_is_replaced_once_and_a_single_node_leaves_a_job_that_was_killed(slurm, job):
    job.write(nodes=3, health=HEALTH)
    main = submit(slurm, job, "-N3")
    trains_with(job, 3)
    slurm.lose(0)
    single = the_single(slurm, job, main, "RUNNING")
    trains_with(job, 2)
    trains_with(job, 3)
    assert singles(slurm, main, "all") == [single]

    kill(slurm.tasks(1, 2))
    slurm("scancel", main)
    until(lambda: not singles(slurm, main, "RUNNING,PENDING"), job.logs, 90)


@pytest.mark.chaos
def test_single_node_requeues_a_job_that_has_lost_its_batch_script_and_all_its_tasks(slurm, job):
    job.write(nodes=3, health=HEALTH)
    main = submit(slurm, job, "-N3")
    trains_with(job, 3)
    slurm.lose(0)
    trains_with(job, 2)
    trains_with(job, 3)

    kill(slurm.tasks(1, 2))
    until(lambda: slurm.job(main)["Restarts"] == "1", job.logs, 600)
    until(lambda: not singles(slurm, main, "RUNNING,PENDING"), job.logs)
    start_again(slurm, main)
    trains_with(job, 3)


@pytest.mark.chaos
def test_manuals_script_fills_a_small_allocation_and_a_requeue_ends_the_single_node(
    slurm, tmp_path
):
    job = Job(tmp_path)
    slurm.environment |= node_variables()
    slurm.environment["ARGS"] = " ".join(words(*FLAGS, "--train-iters 100000"))
    drain(slurm, "n[1-3]")
    script = with_hold(script_of_the_manual(2, spares=0))
    main = slurm("sbatch", "--parsable", "--nodes=1-2", input=script, cwd=tmp_path)
    single = the_single(slurm, job, main, "PENDING")
    trains_with(job, 1)
    slurm("scontrol", "update", "NodeName=n1", "State=RESUME")
    trains_with(job, 2)

    slurm("scancel", "--signal=USR1", main)
    assert ends(slurm, job, main)[::2] == ("PENDING", "1"), job.logs()
    until(lambda: singles(slurm, main, "FAILED") == [single], job.logs)
    assert [each["outcome"] for each in job.entries("finish")] == ["saved"]


@pytest.mark.chaos
def test_job_that_cannot_shrink_waits_for_a_single_node_and_requeues_if_slurm_refuses(slurm, job):
    job.write(health=HEALTH, parallel={"min_replicas": 2})
    main = submit(slurm, job, "-N2")
    trains_with(job, 2)
    slurm.lose(1)
    single = the_single(slurm, job, main, "RUNNING")
    trains_with(job, 2)
    assert job.entries("waiting_for_devices") and not job.entries("finish")

    slurm("scontrol", "update", "PartitionName=main", "State=DRAIN")
    slurm("scancel", single)
    assert ends(slurm, job, main)[::2] == ("PENDING", "1"), job.logs()
    (finish,) = job.entries("finish")
    assert "no single node is coming" in finish["reason"]
    assert singles(slurm, main, "all") == [single]


@pytest.mark.chaos
def test_host_that_cannot_start_is_avoided_and_a_replaced_node_leaves_when_it_wakes(slurm, job):
    job.write(health=HEALTH)
    main = submit(slurm, job, "-N2", first_line='[ "$SLURMD_NODENAME" != n2 ] || exit 1')
    trains_with(job, 2)
    frozen = slurm.tasks(1)
    for process in frozen:
        with suppress(psutil.NoSuchProcess):
            process.suspend()
    trains_with(job, 1)
    trains_with(job, 2)
    failed, joined = map(slurm.job, singles(slurm, main, "all"))
    assert (failed["NodeList"], joined["ExcNodeList"], joined["NodeList"]) == ("n2", "n2", "n3")

    plans = len(job.entries("plan"))
    for process in frozen:
        with suppress(psutil.NoSuchProcess):
            process.resume()
    until(lambda: not slurm.tasks(1), job.logs)
    trains_with(job, 2)
    assert len(job.entries("plan")) == plans


@pytest.mark.chaos
def test_single_nodes_preemption_and_time_limit_cost_only_that_node(slurm, job):
    job.write(health=HEALTH)
    main = submit(slurm, job, "-N2")
    trains_with(job, 2)
    slurm.lose(1)
    first = the_single(slurm, job, main, "RUNNING")
    trains_with(job, 1)
    trains_with(job, 2)

    urgent = "--partition=urgent", "--exclusive", "--nodelist=n2", "--wrap=tail -f /dev/null"
    other = slurm("sbatch", "--parsable", *urgent)
    trains_with(job, 1)
    trains_with(job, 2)
    (second,) = {*singles(slurm, main, "RUNNING")} - {other}
    assert (slurm.job(first)["JobState"], slurm.job(second)["NodeList"]) == ("PREEMPTED", "n3")

    drain(slurm, "n3")
    slurm("scontrol", "update", f"JobId={second}", "EndTime=now+1")
    third = the_single(slurm, job, main, "PENDING")
    trains_with(job, 1)
    until(lambda: slurm.job(second)["JobState"] == "TIMEOUT", job.logs)
    assert not job.entries("restart") and not job.entries("finish")
    assert not any(each["steps"] for each in job.entries("taken_back"))
    assert [each["host"] for each in job.entries("failure")] == ["n1"], "A single has not drained."

    slurm("scancel", main)
    until(lambda: slurm.job(third)["JobState"] == "CANCELLED", job.logs)


@pytest.mark.chaos
def test_single_node_that_starts_after_its_job_was_killed_leaves_the_run_alone(slurm, job):
    job.write(health=HEALTH, cluster={"start_timeout_seconds": 60})
    drain(slurm, "n[1-3]")
    main = submit(slurm, job, "-N1")
    single = the_single(slurm, job, main, "PENDING")
    kill(slurm.tasks(0))
    launches = [*job.run_dir.glob("allocations/*/")]
    journal = (job.run_dir / "journal.jsonl").read_bytes()

    until(lambda: slurm.job(single)["JobState"] == "FAILED", job.logs)
    (output,) = job.run_dir.glob("allocations/single-*.out")
    assert "The allocation that has asked for this node is over." in output.read_text()
    assert [*job.run_dir.glob("allocations/*/")] == launches
    assert (job.run_dir / "journal.jsonl").read_bytes() == journal


@pytest.mark.chaos
@pytest.mark.parametrize("node_count", [5])
def test_last_task_of_a_sweep_replaces_its_node_and_requeues_without_its_sibling(slurm, job):
    job.write(health=HEALTH)
    sweep = '#SBATCH --array=0-1\n[ "$SLURM_ARRAY_TASK_ID" = 1 ] || exec tail -f /dev/null'
    array = submit(slurm, job, "-N2", first_line=sweep)
    trains_with(job, 2)
    task = f"{array}_1"
    assert (slurm.job(task)["JobId"], slurm.job(task)["NodeList"]) == (array, "n[2-3]")

    slurm.lose(3)
    trains_with(job, 1)
    trains_with(job, 2)
    (single,) = {*singles(slurm, task, "all")} - {f"{array}_0"}
    assert single.isdecimal()

    slurm("scancel", "--signal=USR1", task)
    until(lambda: singles(slurm, single, "PENDING") == [task], job.logs)
    until(lambda: slurm.job(single)["JobState"] == "FAILED", job.logs)
    sibling = slurm.job(f"{array}_0")
    assert (sibling["JobState"], sibling["Restarts"]) == ("RUNNING", "0")
    assert [each["outcome"] for each in job.entries("finish")] == ["saved"]
