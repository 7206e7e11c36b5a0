"""A job outlives its own etcd, and only one half of it ever continues.

Each node has one GPU, and all but one are spares, so the job keeps stock Megatron's bits.
"""

import signal
from pathlib import Path

import pytest

from everstep.elastic.allocation.node_rendezvous import StartFolder
from tests.e2e.torchrun.jobs import SECONDS
from tests.megatron.support.nodes import FLAGS, Nodes, environment
from tests.support.etcd_members import other_nodes
from tests.support.launcher import lose

__all__ = ["environment"]


@pytest.fixture
def expected(stock):
    return stock(*FLAGS, ranks=1).losses


def add_leases(nodes):
    """Keep the leases of a large job in the present etcd, through the member that stays longest."""
    member = nodes.etcd_members()[-1]
    nodes.enter_context(other_nodes(lambda: member))


def test_job_continues_when_the_only_member_of_its_etcd_drains(expected, environment, tmp_path):
    with Nodes(tmp_path, 2) as nodes:
        nodes.hold_at(4)
        nodes.start(0, 1)
        nodes.train_until(4)
        nodes.wait_for(lambda: nodes.has_ready(0, 1))
        add_leases(nodes)
        leaving = nodes.running.pop(0).process
        leaving.send_signal(signal.SIGTERM)
        nodes.wait_for(lambda: "has asked the job to save" in (tmp_path / "node0.out").read_text())
        nodes.hold_at(100)
        assert leaving.wait(SECONDS) == 18, nodes.job.logs()
        nodes.finish(expected)
    assert nodes.launched(2) == [1]
    assert "received SIGTERM" in nodes.job.entries("restart")[-1]["reason"]
    assert not any(each["steps"] for each in nodes.job.entries("taken_back"))


@pytest.mark.chaos
def test_job_continues_when_all_of_its_first_three_nodes_go_in_turn(
    expected, environment, tmp_path
):
    with Nodes(tmp_path, 4) as nodes:
        nodes.hold_at(3)
        nodes.start(0, 1, 2, 3)
        nodes.train_until(3)
        nodes.wait_for(lambda: nodes.has_ready(0, 1, 2, 3))
        for node, step in enumerate((6, 9, 12)):
            add_leases(nodes)
            lose(nodes.running.pop(node))
            nodes.train_until(step)
        nodes.finish(expected)
    assert (nodes.launched(2), nodes.launched(3)) == ([2, 3], [3])


@pytest.mark.chaos
def test_frozen_half_with_the_old_etcd_writes_nothing_and_rejoins(expected, environment, tmp_path):
    with Nodes(tmp_path, 5, "health.spawn_timeout_seconds=160") as nodes:
        nodes.hold_at(4)
        nodes.start(*range(5))
        nodes.train_until(4)
        nodes.wait_for(lambda: nodes.has_ready(*range(5)))
        add_leases(nodes)
        for node in 0, 1:
            nodes.signal_all(node, signal.SIGSTOP)
        nodes.train_until(10)
        saved = set(tmp_path.glob("save/*/**/*"))
        plans = nodes.job.entries("plan")
        for node in 0, 1:
            nodes.signal_all(node, signal.SIGCONT)
        nodes.wait_for(lambda: nodes.has_ready(*range(5)))
        assert set(tmp_path.glob("save/*/**/*")) == saved
        assert nodes.job.entries("plan") == plans and not nodes.job.entries("failure")
        nodes.finish(expected)
    assert nodes.launched(2) == [2, 3, 4]


@pytest.mark.chaos
def test_minority_without_the_run_directory_stops_but_a_whole_job_does_not(
    expected, environment, tmp_path
):
    with Nodes(tmp_path, 5) as nodes:
        nodes.hold_at(4)
        nodes.start(*range(5))
        nodes.train_until(4)
        nodes.wait_for(lambda: nodes.has_ready(*range(5)))
        add_leases(nodes)
        cuts = [Path(tmp_path, f"cut-{node}") for node in range(5)]
        for file in cuts:
            file.touch()
        nodes.wait_for(lambda: not StartFolder(tmp_path / "run/allocations/1").lives())
        nodes.train_until(8)
        rank = nodes.rank_held_at(8)
        assert len(nodes.job.entries("plan")) == 1
        # To nodes 0 and 1, whose etcd has a quorum, these may be starting the job again.
        for node in 2, 3, 4:
            nodes.signal_all(node, signal.SIGSTOP)
        nodes.wait_for(lambda: not rank.is_running())
        assert not list(tmp_path.glob("save/everstep/snapshot-*"))
        for file in cuts:
            file.unlink()
        for node in 2, 3, 4:
            nodes.signal_all(node, signal.SIGCONT)
        nodes.finish(expected)
    assert not any(each["steps"] for each in nodes.job.entries("taken_back"))
