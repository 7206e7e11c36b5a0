"""Real jobs identify slow devices, hangs and crashes."""

import pytest

from everstep.trainer.views.report import report
from everstep.trainer.views.status import StatusReader
from tests.own_loop.jobs.checks import check_comparison, check_like_calm
from tests.support.launcher import LONGER, SHORT_QUARANTINE, pause, run_job

pytestmark = pytest.mark.chaos

FOUR = (LONGER, "parallel.tensor=2", "cluster.nodes=1", "cluster.devices_per_node=4")
TARGET = {"target": {"replica": 1, "slot": 1}}


def test_a_slow_device_gets_less_work_and_then_a_spare_its_place(tmp_path, longer_calm_run):
    slow = {"at_step": 5, "kind": "slow", "args": {"factor": 6}} | TARGET
    own = ["cluster.devices_per_node=5", "cluster.spare_devices=1", "train.split_batch_by=speed"]
    run = run_job(
        tmp_path,
        [slow, pause(14, 0.5), pause(30, 3.5)],
        [*FOUR, *own, "health.straggler_seconds=3"],
    )
    check_like_calm(run, longer_calm_run, tolerance=1e-9, failures=0)
    assert next(e for e in run.journal if e["event"] == "straggler")["device"] == "node0/3"
    _, relieved, *later = (each for each in run.journal if each["event"] == "plan")
    assert relieved["batch_split"][1] < 3
    replaced = next(plan for plan in later if plan["slots"])
    assert (replaced["slots"], replaced["batch_split"]) == (
        {"replica 1 slot 1": "node0/4#1"},
        [4, 4],
    )


def test_a_hang_and_a_crash_say_who_and_where(tmp_path, longer_calm_run):
    kinds = {4: "skip_collective", 9: "stuck", 26: "oom", 43: "segfault"}
    both = TARGET | {"phase": "backward", "heal_at_step": 0}
    faults = [{"at_step": step, "kind": kind} | both for step, kind in kinds.items()]
    # The device is back before its next fault, however fast steps are.
    faults += [pause(step, 0.5) for step in (11, 12, 28, 29)]
    run = run_job(tmp_path, faults, [*FOUR, *SHORT_QUARANTINE, "health.progress_floor_seconds=3"])
    check_comparison(run.directory, longer_calm_run.directory, tolerance=1e-9)
    skipped, stuck, failure, *_ = (e for e in run.journal if e["event"] in ("hang", "failure"))
    assert (skipped["cause"], skipped["devices"]) == ("mismatch", ["node0/3"])
    assert (stuck["cause"], stuck["devices"], failure["device"]) == (
        "stuck",
        ["node0/3"],
        "node0/3",
    )
    assert "in_worker.py" in stuck["reason"] and "of tensor-parallel group 1-0" in stuck["reason"]
    _, memory, crash = run.summary["failures"]
    assert (
        "out of memory; the largest tensors: " in memory["line"] and "REDUCE_TP" in memory["line"]
    )
    assert "SIGSEGV" in crash["line"] and any("carry_out" in line for line in crash["log"])
    assert "node0/3 did not reach the collective" in StatusReader(run.directory).read().hang
    assert "took a different code path" in report(run.directory)
