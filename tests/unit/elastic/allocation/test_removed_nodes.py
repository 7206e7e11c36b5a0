"""What a job does about a node that Slurm has set DOWN. tests/e2e/slurm has the real Slurm."""

from dataclasses import replace

import pytest

from everstep.elastic.allocation import slurm
from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.requeues import Partition
from everstep.elastic.allocation.slurm_job import END_FILE, SlurmJob
from everstep.elastic.store.job_clock import HostClocks

ENVIRONMENT = {
    "SLURM_JOB_ID": "7",
    "SLURM_STEP_NUM_NODES": "3",
    "SLURMD_NODENAME": "n1",
    END_FILE: "",
}
JOB = "JobId=7 JobState=RUNNING Reason=None Restarts=0 BatchFlag=1 NodeList=n0,n1,n2 BatchHost=n0"
WITHOUT_FIRST = "NodeList=n1,n2"
KILLED = "JobState=COMPLETING Reason=RaisedSignal:9(Killed) ExcNodeList=n[7-8]"
REQUEUE_ELSEWHERE = ["scontrol requeue 7", "scontrol update JobId=7 ExcNodeList=n[7-8],n0"]


def answer(monkeypatch, fields):
    """Have Slurm show the job with these fields changed. Return a list for the other commands."""
    requests = []

    def ask(*command):
        if command[1] != "show":
            requests.append(" ".join(command))
            return ""
        if fields is None:
            return None
        return f"{JOB} {fields}" if command[2] == "job" else command[3].replace(",", "\n")

    monkeypatch.setattr(slurm, "ask", ask)
    return requests


@pytest.mark.parametrize(
    ("fields", "leaves"),
    [
        ("", False),
        ("NodeList=n0,n2", True),
        ("Restarts=1", True),
        ("JobState=PENDING Restarts=1 NodeList=(null)", True),
        # The nodes are still saving, and Slurm lists only those that have not finished.
        ("JobState=COMPLETING Restarts=1 NodeList=n2", False),
        ("HetJobId=7 NodeList=n0", False),
        ("\n\nJobId=8 JobState=RUNNING NodeList=n5", False),
        (None, None),
    ],
)
def test_node_leaves_only_if_slurm_says_that_it_is_removed(monkeypatch, tmp_path, fields, leaves):
    answer(monkeypatch, fields)
    why = SlurmJob(ENVIRONMENT, tmp_path, HostClocks("")).why_removed()
    assert (None if why is None else bool(why)) == leaves


@pytest.mark.parametrize(
    ("fields", "is_requeued"),
    [
        (f"{KILLED} {WITHOUT_FIRST}", True),
        (f"{KILLED} Reason=JobLaunchFailure {WITHOUT_FIRST}", True),
        # scancel, scancel --batch, and a requeue by another node.
        (f"JobState=COMPLETING {WITHOUT_FIRST}", False),
        (KILLED, False),
        (f"{KILLED} {WITHOUT_FIRST} Restarts=1", False),
        (None, False),
    ],
)
def test_sigterm_requeues_only_a_job_that_has_failed_with_its_first_node(
    monkeypatch, tmp_path, fields, is_requeued
):
    requests = answer(monkeypatch, fields)
    job = SlurmJob(ENVIRONMENT, tmp_path, HostClocks(""))
    job.requeue_if_script_was_killed()
    assert requests == REQUEUE_ELSEWHERE * is_requeued


@pytest.mark.parametrize(
    ("fields", "reaches_srun", "again", "expected"),
    [
        ("", True, True, []),
        ("", False, True, ["scontrol requeue 7"]),
        (WITHOUT_FIRST, True, True, ["scontrol requeue 7"]),
        (WITHOUT_FIRST, True, False, ["scancel 7"]),
        (f"{KILLED} {WITHOUT_FIRST}", False, True, REQUEUE_ELSEWHERE),
        (f"{KILLED} {WITHOUT_FIRST}", False, False, []),
        (f"JobState=COMPLETING {WITHOUT_FIRST}", False, True, []),
        ("BatchFlag=0", False, False, []),
        ("Restarts=1", False, False, []),
    ],
)
def test_another_node_ends_the_job_only_if_its_batch_script_cannot(
    monkeypatch, fields, reaches_srun, again, expected
):
    requests = answer(monkeypatch, fields)
    monkeypatch.setattr(slurm, "_reaches_srun", lambda _: reaches_srun)
    slurm.end_if_script_is_lost(ENVIRONMENT, again=again)
    assert requests == expected


@pytest.mark.parametrize(
    ("fields", "steps", "is_abandoned"),
    [
        ("", [], False),
        (f"{WITHOUT_FIRST} Restarts=1", [], False),
        (WITHOUT_FIRST, ["7.batch\n7.extern"], True),
        (WITHOUT_FIRST, ["7.0\n7.batch", None, "7.10\n7.batch"], True),
    ],
)
def test_job_is_abandoned_only_once_slurm_lists_neither_its_first_node_nor_its_step(
    monkeypatch, fields, steps, is_abandoned
):
    answer(monkeypatch, fields)
    show = slurm.ask
    monkeypatch.setattr(slurm, "ask", lambda *it: steps.pop(0) if "--steps" in it else show(*it))
    monkeypatch.setattr(slurm, "node_timeout", lambda: 300.0)
    monkeypatch.setattr(slurm, "STEP_LOOK_SECONDS", 0)
    assert slurm.is_abandoned(ENVIRONMENT | {"SLURM_STEP_ID": "0"}) == is_abandoned
    assert not steps


def test_job_grows_onto_a_returned_node_only_after_slurms_last_kill(monkeypatch, tmp_path):
    answer(monkeypatch, "")
    now = 0.0
    environment = ENVIRONMENT | {"SLURM_STEP_NODELIST": "n0,n1,n2"}
    job = SlurmJob(environment, tmp_path, HostClocks("", lambda: now, lambda: now))
    down = Partition(up={"n1", "n2", "n3"}, idle={"n3"}, held={"n1", "n2"})
    back = replace(down, up=down.up | {"n0"})
    assert not job.expects_kill(down)
    now = 1000.0
    assert job.expects_kill(back)
    now = 1060.0
    assert job.expects_kill(back)
    now = 1080.0
    assert not job.expects_kill(back)


def test_requeue_is_recognized_under_another_step_number():
    allocation = Allocation("Slurm job 7.0 (start 1)", 3, 0, "n0", 1, "n0", is_slurm=True)
    assert allocation.is_requeue_of("Slurm job 7.1 (start 0)")
    assert not allocation.is_requeue_of("Slurm job 7.1 (start 1)")
    assert not allocation.is_requeue_of("Slurm job 71.0 (start 0)")
    assert not replace(allocation, is_slurm=False).is_requeue_of("Slurm job 7.0 (start 0)")
