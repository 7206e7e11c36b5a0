"""`everstep health check --network`, with threads for nodes and given results for their GPUs."""

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.store.etcd_members import reserved_port
from everstep.trainer.burn_in.pair_rank import Timing
from everstep.trainer.operations import network_check, node_group

BROKEN = Timing(error="ncclRemoteError")


@pytest.fixture
def outcomes(monkeypatch):
    """Runs the check, and returns the outcomes other than `well`, by host."""

    def run(nodes, troubles, busy=None, absent=0, per_rack=1):
        def look(_server, _log, name):
            rack = f"rack{int(name.removeprefix('gpu')) // per_rack}"
            return network_check._Host(name, 8, rack, problem="in use" if name == busy else "")

        def check(node):
            allocation = Allocation("job", nodes, node, f"gpu{node}", None, "127.0.0.1")
            return network_check.check_network(allocation, port, print)

        def run_ranks(rounds, pair):
            if pair[0] // per_rack == pair[1] // per_rack and not rounds._test.avoids_nvlink:
                return Timing(0.001)
            return troubles.get(rounds._group.node, Timing(0.01))

        port = reserved_port("127.0.0.1")
        monkeypatch.delenv("NCCL_DEBUG", raising=False)
        monkeypatch.setattr(node_group, "POLL_SECONDS", 0.01)
        monkeypatch.setattr(node_group, "resource", Mock(getrlimit=lambda _: (0, 0)))
        monkeypatch.setattr(network_check, "ForkServer", Mock())
        monkeypatch.setattr(network_check, "_look", look)
        monkeypatch.setattr(network_check._Rounds, "_run_ranks", run_ranks)
        with ThreadPoolExecutor(nodes) as pool:
            first, *_ = pool.map(check, range(nodes - absent))
        return {it.device: it.outcome for it in first if it.outcome != "well"}

    return run


@pytest.mark.parametrize(
    ("nodes", "troubles", "expected"),
    [
        pytest.param(5, {}, {}, id="healthy"),
        pytest.param(8, {0: BROKEN}, {"gpu0": "wrong"}, id="broken"),
        pytest.param(8, {5: Timing(1.0)}, {"gpu5": "slow"}, id="slow"),
        pytest.param(8, {2: Timing(0, "no GPU", False)}, {"gpu2": "not tested"}, id="dead GPU"),
        pytest.param(2, {1: BROKEN}, {"gpu0": "wrong", "gpu1": "wrong"}, id="no third node"),
    ],
)
def test_the_hosts_at_fault_are_named(outcomes, nodes, troubles, expected):
    assert outcomes(nodes, troubles) == expected


@pytest.mark.parametrize(("trouble", "outcome"), [(BROKEN, "wrong"), (Timing(1.0), "slow")])
def test_a_pass_over_nvlink_does_not_hide_a_bad_adapter(outcomes, trouble, outcome):
    assert outcomes(8, {1: trouble}, per_rack=4) == {"gpu1": outcome}
    assert outcomes(8, {1: trouble}, per_rack=7) == {"gpu1": outcome}


def test_an_outage_fails_and_points_to_the_switches(outcomes, capsys):
    assert set(outcomes(4, dict.fromkeys(range(4), BROKEN)).values()) == {"wrong"}
    assert "suspect the switches" in capsys.readouterr().out


def test_a_node_in_use_takes_no_part(outcomes):
    assert outcomes(3, {0: BROKEN}, busy="gpu0") == {"gpu0": "not tested"}


def test_a_node_that_never_comes_is_named(outcomes, monkeypatch):
    def at_once(group, key, value, _seconds, plain=node_group.NodeGroup.all_gather):
        return plain(group, key, value, 0)

    monkeypatch.setattr(node_group.NodeGroup, "all_gather", at_once)
    assert outcomes(2, {}, absent=1) == {"gpu0": "not tested", "node1": "wrong"}


@pytest.mark.parametrize(
    ("hosts", "first"), [("a,b", "a"), ("gpu[07-09,12],x", "gpu07"), ("r[1,3]-n[02-04]", "r1-n02")]
)
def test_the_nodes_meet_on_the_first_of_slurms_list(monkeypatch, hosts, first):
    monkeypatch.setenv("SLURM_STEP_NODELIST", hosts)
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    allocation = Allocation("job", 2, 0, "", None, "login", is_slurm=True)
    assert node_group.first_host(allocation) == first
