"""When a Slurm job submits and cancels the jobs of single nodes, and what it asks for."""

import json
import math
import os
from unittest.mock import Mock

import psutil
import pytest

from everstep.elastic.allocation import slurm
from everstep.elastic.allocation.single_jobs import SingleJobs, join_main_job, sbatch_options
from everstep.elastic.allocation.single_nodes import MAX_UNDER_WAY, Single, SingleNodes

MAIN = {
    "SLURM_JOB_ID": "7",
    "SLURM_RESTART_COUNT": "2",
    "SLURM_STEP_ID": "1",
    "SLURM_STEP_NUM_NODES": "4",
    "SLURM_LAUNCH_NODE_IPADDR": "10.0.0.1",
}
PENDING = Single(8, 1, "PENDING")
RUNNING = Single(8, 1, "RUNNING", "n5")


def after(*looks):
    """The view after looks at the queue, each with its time, missing nodes and jobs."""
    nodes = SingleNodes(start_seconds=600)
    for now, missing, *singles in looks:
        nodes.observe(singles, {*missing}, now)
    return nodes


@pytest.mark.parametrize(
    ("looks", "cancels", "submits"),
    [
        pytest.param([(0, [])], [], [], id="healthy job"),
        pytest.param([(0, [1, 3])], [], [1, 3], id="two lost nodes"),
        pytest.param([(0, [1], PENDING), (9000, [1], PENDING)], [], [], id="long queue"),
        pytest.param([(0, [1], RUNNING)], [], [], id="job of the previous leader"),
        pytest.param([(0, [1], Single(9, 1, "PENDING"), PENDING)], [9], [], id="two leaders"),
        pytest.param([(0, [1], PENDING), (5, [], PENDING)], [8], [], id="node has returned"),
        pytest.param([(0, [1], RUNNING), (9000, [], RUNNING)], [], [], id="single has joined"),
        pytest.param([(0, [], RUNNING), (5, [1], RUNNING)], [8], [1], id="single is lost"),
        pytest.param([(0, [1], RUNNING), (601, [1], RUNNING)], [8], [1], id="single is stuck"),
        pytest.param([(0, [1], PENDING), (601, [1], RUNNING)], [], [], id="late start"),
    ],
)
def test_each_missing_node_has_one_job_that_can_join(looks, cancels, submits):
    nodes = after(*looks)
    assert [single.job for single in nodes.to_cancel()] == cancels
    assert nodes.to_submit() == submits


@pytest.mark.parametrize(("stays", "submissions"), [(None, 3), (10, 3), (400, 10)])
def test_tries_end_unless_a_node_joins_and_stays(stays, submissions):
    nodes = after()
    submitted = 0
    for now in range(0, 5000, 500):
        nodes.observe([], {1}, now)
        for node in nodes.to_submit():
            nodes.count_try(node)
            submitted += 1
            if stays:
                nodes.observe([], set(), now + 500 - stays)
    assert submitted == submissions


def test_only_a_host_that_never_joined_is_avoided():
    preempted = Single(8, 1, "PREEMPTED", "n5")
    nodes = after((0, [], RUNNING), (5, [1], preempted, Single(9, 1, "FAILED", "n6")))
    assert nodes.unfit_hosts == {"n6"}


def test_many_lost_nodes_do_not_flood_the_queue():
    assert len(after((0, range(100), PENDING)).to_submit()) == MAX_UNDER_WAY - 1


def test_requeue_follows_only_if_single_nodes_do_not_come():
    assert after((0, [1])).spares_a_requeue(200)
    assert after((0, [1], RUNNING), (200, [1], RUNNING)).spares_a_requeue(200)
    assert not after((0, [])).spares_a_requeue(0)

    queued = after((0, [1], PENDING), (200, [1], PENDING))
    assert queued.may_bring_gpus and not queued.spares_a_requeue(200)
    assert after((0, [1], RUNNING), (30, [], RUNNING)).may_bring_gpus

    refused = after((0, [1]), (30, []), (60, [1]))
    assert [refused.count_try(1) for _ in range(3)] == [2, 1, 0]
    assert not (refused.may_bring_gpus or refused.spares_a_requeue(0))


def test_single_node_ends_with_the_main_job_and_gets_its_gpus_once():
    fields = {"Account": "lab", "QOS": "high", "TresPerNode": "gres/gpu:h100:8"}
    options = {*sbatch_options(fields, "#!/bin/bash\n", 4, 3659.0, {"n2", "n1"})}
    assert options >= {"--account=lab", "--qos=high", "--gres=gpu:h100:8", "--exclude=n1,n2"}
    assert options >= {"--time=60", "--time-min=30", "--deadline=now+3659"}

    unlimited = sbatch_options(fields, "#SBATCH -N4 --gpus-per-node=8\n", 4, math.inf, ())
    assert not [it for it in unlimited if it.startswith(("--gres", "--time", "--deadline"))]


@pytest.mark.parametrize(
    ("shown", "script", "expected"),
    [
        ("NumTasks=4 CPUs/Task=96", "", "--ntasks=1 --cpus-per-task=96"),
        ("NumTasks=32 NtasksPerN:B:S:C=0:0:*:*", "", "--ntasks=8"),
        ("NumTasks=16 NtasksPerN:B:S:C=8:0:*:*", "-N 2-4", "--ntasks=8"),
        ("NumTasks=N/A CPUs/Task=N/A", "", ""),
        ("TresPerJob=gres:gpu:32", "--gpus=32", "--gpus=8"),
        ("TresPerJob=gres/gpu:h100:30", "", "--gpus=h100:8"),
        ("TresPerJob=gres/gpu:1g.10gb:4,gres/gpu:a100:8", "", "--gpus=1g.10gb:1,a100:2"),
        ("TresPerTask=gres:gpu:8", "", "--gpus-per-task=8"),
        ("TresPerTask=cpu=4,gres/gpu:h100=2", "", "--gpus-per-task=h100:2"),
        ("TresPerTask=cpu=4,gres/gpu=2 CPUs/Task=4", "--tres-per-task=cpu=4,gres/gpu=2", ""),
        ("TresPerNode=gres/gpu:8", "--gres-flags=enforce-binding", "--gres=gpu:8"),
        ("CpusPerTres=gres/gpu:12", "", "--cpus-per-gpu=12"),
        ("MinMemoryNode=0 MemPerTres=gres:gpu:102400", "", "--mem-per-gpu=102400"),
        ("MinMemoryTRES=100G MemPerTres=gres/gpu:102400", "", "--mem-per-gpu=102400"),
        # These two are the site's defaults.
        ("MinMemoryNode=0 MemPerTres=gpu:500 CpusPerTres=gpu:2", "--mem=0", "--mem=0"),
        ("OverSubscribe=NO", "", "--exclusive"),
        ("OverSubscribe=OK", "", ""),
        ("OverSubscribe=NO Exclusive=NO", "", ""),
        ("OverSubscribe=NO Exclusive=NODE", "", "--exclusive"),
        ("OverSubscribe=NO Exclusive=USER", "", "--exclusive=user"),
    ],
)
def test_single_node_asks_for_a_quarter_of_a_job_of_four(shown, script, expected):
    fields = dict(word.split("=", 1) for word in shown.split())
    usual = sbatch_options({}, "", 4, math.inf, ())
    options = sbatch_options(fields, f"#SBATCH {script}\n", 4, math.inf, ())
    assert [it for it in options if it not in usual] == expected.split()


@pytest.mark.parametrize(
    ("main", "is_running", "is_over"),
    [
        ("7|RUNNING|2|n[0-3]|/out", True, False),
        ("7|COMPLETING|3|n0|/out", False, False),
        ("7|PENDING|3||/out", False, True),
        ("7|RUNNING|3|n[0-3]|/out", False, True),
        ("7|CANCELLED|2|n[0-3]|/out", False, True),
        ("77|RUNNING|2|n9|/out", False, True),
    ],
)
def test_queue_has_only_this_jobs_single_nodes(monkeypatch, tmp_path, main, is_running, is_over):
    rows = [
        main,
        "8|RUNNING|0|n5|/a|b/single-7-2-node1.out",
        "6|PENDING|0||/run/single-7-1-node3.out",
        "5|PENDING|0||/run/single-77-2-node1.out",
    ]
    monkeypatch.setattr(slurm, "ask", lambda *_: "\n".join(rows))
    queue = SingleJobs(MAIN, tmp_path).queue()
    assert (queue.is_running, queue.is_over) == (is_running, is_over)
    assert (queue.singles, queue.leftovers) == ([RUNNING], [Single(6, 3, "PENDING")])


@pytest.mark.parametrize(
    ("script", "fields", "config", "expected"),
    [
        (slurm.SINGLE_NODE, "", "SwitchType = (null)", True),
        ("srun everstep; ./publish.sh", "", "", False),
        (slurm.SINGLE_NODE, "SegmentSize=16", "", False),
        (slurm.SINGLE_NODE, "", "SwitchType = switch/nvidia_imex", False),
    ],
)
def test_script_is_submitted_again_only_where_that_can_work(
    monkeypatch, tmp_path, script, fields, config, expected
):
    answers = {"batch_script": script, "job": f"JobId=7 {fields}", "config": config}
    monkeypatch.setattr(slurm, "ask", lambda *command: answers[command[2]])
    assert SingleJobs(MAIN, tmp_path).are_possible == expected


def test_single_node_gets_the_users_variables_and_words_and_stands_for_the_lost_node(
    monkeypatch, tmp_path
):
    name = "$(touch run) Account=other"
    shown = f"JobId=7 JobName={name}\n   Account=lab NumNodes=2 TresPerJob=gres/gpu:32\n"
    (tmp_path / "show").write_text(shown)
    (tmp_path / "write").write_text("#SBATCH -H -N4 --hold\nsrun -H\n")
    programs = {
        "scontrol": f"cat {tmp_path}/$1",
        "sinfo": "echo 'n4|idle|none'",
        "sbatch": 'printf "%s\\n" "$@" > options; printenv > variables; cat > script; echo 8\\;a',
    }
    for program, code in programs.items():
        (tmp_path / program).write_text(f"#!/bin/sh\n{code}\n")
        (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    task = MAIN | {"PATH": os.environ["PATH"], "ARGS": "-x", "SLURM_SUBMIT_DIR": str(tmp_path)}
    monkeypatch.setattr(psutil, "Process", lambda: Mock(environ=lambda: task))
    jobs = SingleJobs(task, tmp_path)

    assert jobs.submit(3, math.inf, {"n4", "of-another-cluster"}) == "8"

    options = {*(tmp_path / "options").read_text().splitlines()}
    assert options >= {f"--job-name={name}", "--account=lab", "--exclude=n4", "--gpus=8"}
    assert (tmp_path / "script").read_text() == "#SBATCH -N4\nsrun -H\n"
    passed = dict(it.split("=", 1) for it in (tmp_path / "variables").read_text().splitlines())
    assert passed["ARGS"] == "-x" and not passed.keys() & MAIN.keys()
    assert json.loads(passed[slurm.SINGLE_NODE]).items() >= MAIN.items()
    single = passed | {"SLURM_JOB_ID": "8", "SLURM_LOCALID": "0", "SLURMD_NODENAME": "n5"}
    join_main_job(single)
    place = slurm.slurm_allocation(single)
    assert (place.name, place.nodes, place.node) == ("Slurm job 7.1 (start 2)", 4, 3)
    assert place.is_single

    jobs.close()
    assert jobs.submit(3, math.inf, ()) is None
