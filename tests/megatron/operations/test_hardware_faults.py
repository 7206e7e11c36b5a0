"""Injected errors of the hardware go through a node's health rules, and lead to the right plan."""

import socket

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job
from tests.support.cli import call_on_job

FOUR_REPLICAS = "--micro-batch-size 1"


def test_a_gpu_that_falls_off_the_bus_is_replaced_alone(stock, tmp_path):
    fault = kill(3, "forward", replica=1, kind="xid", args={"code": 79})

    job = run_job(tmp_path, *TINY, gpus=3, spares=1, faults=[fault])

    check_same_bits(job, stock(*TINY, ranks=2))
    (failure,) = job.run.summary["failures"]
    assert (failure["kind"], failure["device"]) == ("xid", "node0/1")
    assert (failure["action"], failure["host"]) == ("SWAP_SPARE", socket.gethostname())
    assert failure["recover_seconds"] > 0
    assert "XID 79, GPU fell off the bus" in job.entries("failure")[0]["evidence"]


@pytest.mark.chaos
def test_a_program_error_on_all_gpus_blames_none(job):
    job.configure(FOUR_REPLICAS, gpus=4)
    targets = [{"replica": replica, "slot": 0} for replica in range(4)]
    faults = [{"at_step": 3, "kind": "xid", "target": it, "args": {"code": 13}} for it in targets]
    launcher = job.start("run", job.faults(*faults))

    job.wait_for(lambda: job.entries("failure"))

    job.trains_with(*(f"node0/{index}" for index in range(4)))
    summary = job.end(launcher).summary
    assert [(each["kind"], each["device"]) for each in summary["failures"]] == [("xid", None)]
    assert summary["generations"] == 1


@pytest.mark.chaos
def test_an_nvswitch_takes_its_node_once_and_a_healed_gpu_returns(job, stock):
    job.configure(FOUR_REPLICAS, nodes=2, gpus=2)
    fault = {"at_step": 3, "kind": "xid", "target": {"node": 1}, "args": {"code": 20034}}
    launcher = job.start("run", job.faults(fault))
    job.trains_with("node0/0", "node0/1")

    call_on_job(job, "inject xid --slot 1.0 --arg code=79 --yes")
    job.trains_with("node0/0")
    assert "Healed node0/1" in call_on_job(job, "inject heal --slot 1.0")
    job.trains_with("node0/0", "node0/1")

    run = job.end(launcher)
    assert run.exit_code == ExitCode.SAVED and run.summary["lost_steps"] == 0, run.output
    failures = [(each["kind"], each["device"]) for each in run.summary["failures"]]
    assert failures == [("nvlink", "node1"), ("xid", "node0/1")]
    job.check_losses(stock, FOUR_REPLICAS)


@pytest.mark.chaos
def test_a_gpu_that_the_users_rules_call_degraded_hands_over_to_a_spare(job, stock):
    rules = job.folder / "rules.yaml"
    row = "{name: too hot, severity: degraded, scope: device, kind: thermal, below: 1}"
    rules.write_text(f"readings: {{temperature_margin: {row}}}\n")
    job.configure(gpus=2, spares=1, health={"policy": str(rules)})
    fault = {"at_step": 2, "kind": "thermal", "target": {"replica": 0, "slot": 0}}
    launcher = job.start("run", job.faults(fault))

    job.trains_with("node0/1")

    summary = job.end(launcher).summary
    assert [(it["kind"], it["device"]) for it in summary["failures"]] == [("thermal", "node0/0")]
    assert summary["redone_steps"] == summary["lost_steps"] == 0
    assert job.entries("plan")[-1]["action"] == "SWAP_SPARE"
    job.check_losses(stock)
