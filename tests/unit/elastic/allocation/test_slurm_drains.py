"""A job keeps training on a draining node, unless spares replace it or the node is faulty."""

import pytest

from everstep.elastic.allocation import slurm
from everstep.elastic.allocation.drains import SlurmNode, Spares
from everstep.elastic.config.slurm import SlurmConfig
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId


def workers(*nodes, devices=2, incarnation=1):
    return {Member(DeviceId(n, index), incarnation) for n in nodes for index in range(devices)}


@pytest.mark.parametrize(
    ("line", "is_faulty"),
    [
        ("draining|NHC: check_hw_ib: no IB port is ACTIVE", True),
        ("draining|gpu3_xid79", True),
        ("draining@|GPU has fallen off the bus", True),
        ("draining|gres/gpu count reported lower than configured (7 < 8)", True),
        ("failing|ticket 4711", True),
        ("draining|kernel update", False),
        ("draining@|Reboot ASAP", False),
        ("draining|for Rebecca, with the default image", False),
        ("draining|Kill task failed (JobId=7 StepId=0)", False),
        ("draining|everstep: device 5 failed", False),
        ("allocated|none", False),
    ],
)
def test_which_lines_of_sinfo_tell_of_a_fault(line, is_faulty, monkeypatch):
    monkeypatch.setattr(slurm, "ask", lambda *_: f"n1|{line}\n")
    assert slurm.node_states()["n1"].is_faulty(SlurmConfig().fault_words) == is_faulty


def test_a_site_has_its_own_words_for_faults():
    assert SlurmNode("n1", "[hw] dimm").is_faulty(["[HW]"])
    assert not SlurmNode("n1", "Xid 79").is_faulty([])


def test_a_node_is_left_only_if_all_of_its_work_is_taken_over():
    working = workers(0, 1)
    assert Spares(4).can_replace({1}, working, working) == set()
    assert Spares(4).can_replace({1}, working | workers(2, devices=1), working) == set()
    assert Spares(4).can_replace({1}, workers(0, 1, 2), working) == {1}


def test_one_spare_replaces_one_node_and_a_draining_spare_none():
    ready = workers(0, 1, 2)
    assert Spares(4).can_replace({0, 1}, ready, workers(0, 1)) == {0}
    assert Spares(4).can_replace({0, 2}, ready, workers(0, 1)) == {2}


def test_a_draining_node_works_again_when_its_replacement_is_lost():
    spares = Spares(4)
    assert spares.can_replace({1}, workers(0, 1, 2), workers(0, 2)) == {1}
    assert spares.can_replace({1}, workers(0, 1), workers(0)) == set()


def test_spares_that_the_planner_rejected_are_not_tried_again():
    spares, ready = Spares(4), workers(0, 1, 2)
    assert spares.can_replace({1}, ready, workers(0, 1)) == {1}
    assert spares.can_replace({1}, ready, workers(0)) == set()
    assert spares.can_replace({1}, ready, workers(0, 1)) == set()
    restarted = workers(0, 1) | workers(2, incarnation=2)
    assert spares.can_replace({1}, restarted, workers(0, 1)) == {1}
