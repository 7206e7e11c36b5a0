"""etcd ends the leases of a healthy job, which keeps its processes, its plan and its bits."""

import time

import pytest

from tests.megatron.support.nodes import FLAGS, Nodes, environment
from tests.support.etcd_members import LEASE_SECONDS, stall_leader

__all__ = ["environment"]


@pytest.fixture
def expected(stock):
    return stock(*FLAGS, ranks=1).losses


def start(nodes, count):
    """Hold a job in its third step, and return the members of its etcd."""
    nodes.hold_at(2)
    nodes.start(*range(count))
    nodes.train_until(2)
    nodes.wait_for(lambda: nodes.has_ready(*range(count)))
    return nodes.etcd_members()


def new_leases(nodes):
    """The number of leases that each node has replaced."""
    logs = [nodes.folder / "node0.out", *nodes.folder.glob("run/logs/agent[1-9].log")]
    return [log.read_text().count("has taken a new one") for log in logs]


def check_no_cost(nodes, expected):
    rank = nodes.rank_held_at(2)
    nodes.train_until(8)
    assert nodes.rank_held_at(8) == rank
    nodes.finish(expected)
    assert len(nodes.job.entries("plan")) == 1 and not nodes.job.entries("failure")


def test_job_loses_nothing_when_etcd_revokes_all_leases(expected, environment, tmp_path):
    with Nodes(tmp_path, 2) as nodes:
        (etcd,) = start(nodes, 2)
        etcd.grant_leases(LEASE_SECONDS)
        etcd.revoke_all_leases()
        nodes.wait_for(lambda: new_leases(nodes) == [1, 1] and nodes.job.entries("took_over"))
        check_no_cost(nodes, expected)


@pytest.mark.chaos
@pytest.mark.parametrize("count", [2, 3])
def test_job_loses_nothing_when_the_leader_of_its_etcd_stalls(
    count, expected, environment, tmp_path
):
    """A job of two nodes has a single member, which finds all leases expired when it runs on."""

    def outlast_leases():
        end = time.monotonic() + 1.5 * LEASE_SECONDS
        nodes.wait_for(lambda: time.monotonic() > end)

    with Nodes(tmp_path, count) as nodes:
        members = start(nodes, count)
        stall_leader(members, outlast_leases)
        outlast_leases()
        print(f"The nodes have replaced {new_leases(nodes)} leases.")
        check_no_cost(nodes, expected)
