"""Controllers and agents start as under a cluster manager: in any order, and sometimes twice."""

import asyncio
import os
import signal

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.e2e.torchrun.jobs import SECONDS
from tests.megatron.support.background import EVERSTEP
from tests.support.cli import call
from tests.support.launcher import wait_until_gone

pytestmark = pytest.mark.chaos


def start_two_nodes(job, etcd, program=None):
    """Returns the controller and the agents, once they train."""
    asyncio.run(etcd.start())
    job.configure(nodes=2, store={"endpoints": [etcd.endpoint]})
    commands = ["controller"], ["agent", "--node=0"], ["agent", "--node=1"]
    started = [job.start(*command, program=program) for command in commands]
    job.trains_with("node0/0", "node1/0")
    return started


def test_processes_wait_for_etcd_and_linger_after_the_job(job, etcd, monkeypatch):
    monkeypatch.setenv("EVERSTEP_NODE", "0")
    job.configure("--train-iters 3", store={"endpoints": [etcd.endpoint]})
    agent = job.start("agent", "--node=auto", "--linger")
    controller = job.start("controller", "--linger")
    job.says(agent, "Still waiting for etcd")

    asyncio.run(etcd.start())

    for each in (agent, controller):
        job.says(each, "stays until SIGTERM")
    assert len(job.steps()) == 3
    # They hold nothing any more, so the job could be started anew.
    assert "The name run1 is free" in call("stop", job.config).output
    assert [job.end(each).exit_code for each in (agent, controller)] == [0, 0]


def test_the_newer_of_two_agents_serves_their_node(job, etcd, stock):
    _, _, old = start_two_nodes(job, etcd)
    worker = old.worker(1, 0)
    # As on a host that is cut off, the agent does nothing, and its rank hangs.
    frozen = [old.process.pid, *old.descendants()]
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)

    new = job.start("agent", "--node=1")

    job.wait_for(lambda: job.entries("failure"))
    job.trains_with("node0/0", "node1/0")
    assert new.worker(1, 0) != worker
    plans = len(job.entries("plan"))
    for pid in reversed(frozen):
        os.kill(pid, signal.SIGCONT)
    assert wait_until_gone([worker], SECONDS) == []
    job.trains_with("node0/0", "node1/0")
    assert len(job.entries("plan")) == plans, "the old agent has disturbed the job"
    job.check_losses(stock)


def test_a_node_is_drained_and_returned_by_command(job, etcd, stock):
    start_two_nodes(job, etcd)

    assert "Asked job run1 to drain node1" in call("drain", job.config, 1).output
    job.trains_with("node0/0")
    assert "to return node1 to service" in call("drain", job.config, 1, "--undo").output
    job.trains_with("node0/0", "node1/0")

    plans = job.entries("plan")
    assert [plan["degrees"] for plan in plans] == [[[1], [1]], [[1]], [[1], [1]]]
    assert not any(plan["redone"] for plan in plans) and not job.entries("failure")
    job.check_losses(stock)


def test_sigterm_to_all_processes_on_all_hosts_saves_the_job(job, etcd):
    """These are new interpreters, since `make test-vendor` checks their imports with this test."""
    started = start_two_nodes(job, etcd, EVERSTEP)

    for each in started:
        for pid in (each.process.pid, *each.descendants()):
            os.kill(pid, signal.SIGTERM)

    run, *_ = map(job.finish, started)
    assert run.exit_code == ExitCode.SAVED and not run.summary["failures"], job.logs()
    tracker = job.folder / "saved/latest_checkpointed_iteration.txt"
    assert int(tracker.read_text()) == run.summary["committed_steps"]
    assert not [*job.folder.rglob("*.owner")]
