"""A job on one machine loses one of everstep's own processes."""

import os
import signal
import socket

import psutil
import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.e2e.torchrun.jobs import SECONDS
from tests.megatron.support.background import EVERSTEP, OWN_ETCD
from tests.support.cli import call_on_job
from tests.support.launcher import wait_until_gone


def check_ends_on_stock_losses(job, launcher, stock):
    run = job.end(launcher)
    assert run.exit_code == ExitCode.SAVED and not run.left_over, run.output
    assert run.summary["lost_steps"] == 0
    job.check_losses(stock)
    return run


def test_a_standby_takes_over_from_a_killed_leader_and_training_does_not_pause(job, stock):
    job.configure(store=OWN_ETCD, health={"leader_lease_seconds": 4})
    kill = {"at_step": 3, "kind": "sigkill", "target": {"component": "controller"}}
    launcher = job.start("run", job.faults(kill))

    job.wait_for(lambda: job.entries("took_over"))

    job.trains_with("node0/0")
    run = check_ends_on_stock_losses(job, launcher, stock)
    assert [entry["component"] for entry in job.entries("fault_injected")] == ["controller"]
    assert len(job.entries("took_over")) == 1 and not job.entries("failure")
    assert (run.summary["generations"], run.summary["redone_steps"]) == (1, 0)


@pytest.mark.chaos
def test_a_failure_while_etcd_is_down_is_recovered_from_when_it_is_back(job, stock):
    job.configure(gpus=2, store=OWN_ETCD)
    faults = job.faults(
        {
            "at_step": 3,
            "kind": "sigkill",
            "target": {"component": "store"},
            "args": {"seconds": 10},
        },
        {"at_step": 12, "kind": "sigkill", "target": {"replica": 1, "slot": 0}},
    )
    launcher = job.start("run", faults)

    job.trains_with("node0/0")

    check_ends_on_stock_losses(job, launcher, stock)
    outage, kill = job.entries("fault_injected")
    (failure,) = job.entries("failure")
    assert kill["fired_at"] < outage["fired_at"] + 10 <= failure["at"]


@pytest.mark.chaos
def test_an_etcd_that_cannot_be_restarted_is_named(job):
    job.configure(store=OWN_ETCD)
    launcher = job.start("run")
    job.trains_with("node0/0")
    etcd = psutil.Process(launcher.writer("etcd.log"))
    (url,) = [each for each in etcd.cmdline() if each.startswith("--listen-client-urls=")]

    # Another program gets its port before the launcher can start it again.
    launcher.process.send_signal(signal.SIGSTOP)
    etcd.kill()
    assert wait_until_gone([etcd.pid], SECONDS) == []
    with socket.create_server(("127.0.0.1", int(url.rpartition(":")[2]))):
        run = job.end(launcher, signal.SIGCONT)

    assert run.exit_code == ExitCode.FAILED and not run.left_over, run.output
    assert "etcd exited (process killed by SIGKILL). Restarting it." in run.output
    assert "failed: etcd could not be restarted (see " in run.output
    assert "address already in use" in run.output and "Traceback" not in run.output


@pytest.mark.chaos
def test_a_node_returns_after_its_agent_is_killed_and_leaves_when_it_gets_sigterm(job, stock):
    job.configure(nodes=2, store=OWN_ETCD)
    launcher = job.start("run")
    job.trains_with("node0/0", "node1/0")

    call_on_job(job, "inject sigkill --component agent --node 1 --yes")
    job.trains_with("node0/0")
    assert "Healed node1" in call_on_job(job, "inject heal --node 1")
    job.trains_with("node0/0", "node1/0")

    agent = launcher.writer("agent1.log")
    os.kill(agent, signal.SIGTERM)
    assert wait_until_gone([agent], SECONDS) == []
    job.trains_with("node0/0")

    check_ends_on_stock_losses(job, launcher, stock)
    assert [entry["kind"] for entry in job.entries("failure")] == ["node_lost"]
    assert [entry["fault"] for entry in job.entries("fault_healed")] == [10_001]
    assert not job.entries("plan")[-1]["redone"]
    log = (job.run_dir / "logs/agent1.log").read_text()
    assert "node1 left because its work was handed over" in log


@pytest.mark.chaos
@pytest.mark.parametrize("store", ["memory", "etcd"])
def test_a_new_fork_server_replaces_a_worker_that_is_killed_after_the_old_one(job, stock, store):
    job.configure(store={"kind": store})
    launcher = job.start("run", program=EVERSTEP)
    job.trains_with("node0/0")

    os.kill(launcher.writer("fork_server"), signal.SIGKILL)
    job.says(launcher, "The fork server of node0 exited (process killed by SIGKILL)")
    job.trains_with("node0/0")
    assert len(job.entries("plan")) == 1
    os.kill(launcher.worker(0, 0), signal.SIGKILL)
    job.wait_for(lambda: len(job.entries("plan")) == 2)
    job.trains_with("node0/0")

    check_ends_on_stock_losses(job, launcher, stock)
    assert [entry["kind"] for entry in job.entries("failure")] == ["process_exit"]
