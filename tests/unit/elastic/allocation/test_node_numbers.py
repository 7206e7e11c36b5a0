"""Nodes without a rank number themselves in the run directory."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from everstep.elastic.allocation import node_numbers
from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.node_membership import End, NodeMembership
from everstep.elastic.allocation.node_numbers import Claim, NodeNumbers
from everstep.elastic.allocation.node_rendezvous import StartFolder
from everstep.elastic.store.job_address import JobAddress

JOB = Allocation("rendezvous 7", 3, 0, "host", 1, "127.0.0.1", is_numbered=False)


def newcomer(run_dir, **changes):
    return NodeNumbers(replace(JOB, **changes), run_dir)


def silence(run_dir, node):
    for path in run_dir.glob(f"allocations/numbers-*/{node}.*"):
        os.utime(path, (0, 0))


def look_twice(numbers):
    return numbers.look() or numbers.look()


@pytest.fixture
def run_dir(tmp_path, monkeypatch):
    """All its numbers are taken, and only `silence` makes one stale."""
    monkeypatch.setattr(node_numbers, "STALE_SECONDS", 3600.0)
    for _ in range(JOB.nodes):
        newcomer(tmp_path).look()
    return tmp_path


@pytest.fixture
def launch(run_dir, monkeypatch):
    folder = StartFolder(run_dir / "allocations/1")
    folder.path.mkdir()
    folder.decide(NodeMembership(JOB.name, 0, (), address=JobAddress("job", "{}", 1.0, True)))
    monkeypatch.setattr(StartFolder, "lives", lambda self: not self._is_over())
    return folder


def test_node_gets_its_preferred_number_or_else_the_lowest_free_one(tmp_path):
    assert [newcomer(tmp_path, node=1).look().node for _ in range(3)] == [1, 0, 2]


def test_racing_newcomers_never_share_a_number(run_dir, monkeypatch):
    unclaimed = NodeNumbers._unclaimed
    all_have_looked = threading.Barrier(5)

    def together(self, **options):
        free = unclaimed(self, **options)
        all_have_looked.wait(60)
        return free

    monkeypatch.setattr(NodeNumbers, "_unclaimed", together)
    silence(run_dir, 0)
    silence(run_dir, 2)
    with ThreadPoolExecutor(5) as pool:
        claims = pool.map(look_twice, [newcomer(run_dir) for _ in range(5)])
    assert sorted(filter(None, claims)) == [Claim(0, 1), Claim(2, 1)]


def test_newcomer_with_a_fast_clock_takes_no_live_number(run_dir, monkeypatch):
    monkeypatch.setattr("time.time", lambda: 1e10)
    assert look_twice(newcomer(run_dir)) is None


def test_node_keeps_its_number_if_its_heartbeat_returns_after_a_stall(run_dir):
    spare = newcomer(run_dir)
    silence(run_dir, 1)
    assert spare.look() is None
    next(run_dir.glob("allocations/numbers-*/1.0")).touch()
    assert spare.look() is None


@pytest.mark.parametrize(
    ("has_heartbeat", "in_etcd", "claim"),
    [
        pytest.param(True, {0, 1, 2}, None, id="its storage hangs"),
        pytest.param(False, {0, 1, 2}, None, id="all storage hangs"),
        pytest.param(False, set(), None, id="all storage hangs at the start"),
        pytest.param(True, None, None, id="the spare cannot reach etcd"),
        pytest.param(True, {0, 2}, Claim(1, 1), id="it is lost"),
        pytest.param(False, {0, 2}, Claim(1, 1), id="it is lost during a stall"),
        pytest.param(False, None, Claim(1, 1), id="the job is dead"),
    ],
)
def test_etcd_decides_whether_a_silent_node_keeps_its_number(
    run_dir, launch, monkeypatch, has_heartbeat, in_etcd, claim
):
    monkeypatch.setattr(StartFolder, "lives", lambda _: has_heartbeat)
    monkeypatch.setattr(JobAddress, "live_nodes", lambda _: in_etcd)
    silence(run_dir, 1)
    spare = newcomer(run_dir)
    assert look_twice(spare) == claim
    assert not any(spare.look() for _ in range(100))


def test_frozen_node_learns_that_it_was_replaced(run_dir, monkeypatch):
    monkeypatch.setattr(node_numbers, "HEARTBEAT_SECONDS", 0.01)
    silence(run_dir, 1)
    assert newcomer(run_dir).wait(print) == Claim(1, 1)
    replaced = threading.Event()
    with newcomer(run_dir).holding(Claim(1, 0), replaced.set):
        assert replaced.wait(60)


@pytest.mark.parametrize("meets_again", [False, True])
def test_surplus_node_ends_with_the_job_but_not_with_its_etcd(run_dir, launch, meets_again):
    spare = newcomer(run_dir)
    assert look_twice(spare) is None
    end = End(5, "failed: etcd is gone.", meets_again=meets_again)
    launch.decide(end)
    assert spare.look() == (None if meets_again else end)


def test_launch_with_another_id_has_its_own_numbers(run_dir):
    assert newcomer(run_dir, name="rendezvous 8").look() == Claim(0, 0)
