"""Which nodes launch a job of four. One of them is real, and the others register like it."""

import errno
import socket
from dataclasses import replace

import pytest
from msgspec import structs

from everstep.elastic.allocation import node_rendezvous
from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.launch_info import standing_requests
from everstep.elastic.allocation.node_membership import End, NodeMembership
from everstep.elastic.allocation.node_rendezvous import StartFolder
from everstep.elastic.allocation.slurm_job import SlurmJob
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.recovery import RecoveryCheckedEntry
from everstep.elastic.protocol.journal.requests import DrainRequestedEntry
from everstep.elastic.protocol.messages import DrainRequested
from everstep.elastic.store.etcd_members import EtcdMembers
from everstep.elastic.store.job_clock import HostClocks
from everstep.health.node_signals import NodeState
from everstep.trainer.launch.allocation import meeting as allocation_meeting
from everstep.trainer.launch.allocation.meeting import Rendezvous
from tests.unit.trainer.launch.starting_job import job, saved

__all__ = ["job"]

LAUNCH = Allocation("launch", 4, 0, "n0", 2, "127.0.0.1", may_resume=True)
IMPATIENT = "health.spawn_timeout_seconds=0.01"
LOST = End(5, "failed: etcd is gone.", meets_again=True)


class Nodes:
    """`others` are at the rendezvous, each with what sets it apart from the real node."""

    def __init__(self, job):
        self.job = job
        self.others = {}
        self.watch = StartWatch([], 0.0)
        self.are_members_dead = False

    def meet(self, present, *overrides, **changes):
        allocation = replace(LAUNCH, node=present[0], **changes)
        self.others = {node: self.others.get(node, {}) for node in present}
        step = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_NODES": str(allocation.nodes)}
        self.slurm = SlurmJob(step, self.job.run_dir, HostClocks(""))
        self.slurm.can_requeue = True
        config = self.job.config("cluster.nodes=4", *overrides, allocation=allocation)
        slurm = self.slurm if allocation.is_slurm else None
        self.own = Rendezvous(allocation, lambda: (config, ()), self.job.run_dir, slurm, self.watch)
        self.meeting = self.own.meet()
        return self.meeting.membership

    def meet_again(self, others, end=LOST, fruitless=0, newcomers=()):
        self.others = others
        for node in others.keys() - newcomers:
            self.meeting.folder.sign_up(node)
        return self.own.meet_again(self.meeting, end, fruitless, is_newcomer=False).membership

    def infos(self):
        return {
            node: structs.replace(self.own._info, node=node, name=f"n{node}", **changes)
            for node, changes in self.others.items()
        }


@pytest.fixture
def nodes(job, monkeypatch):
    made = Nodes(job)

    async def most_are_dead(_members):
        return made.are_members_dead

    states = [NodeState(f"n{node}", is_unreachable=node == 3) for node in range(4)]
    monkeypatch.setattr(StartFolder, "_fresh", lambda *_: made.infos())
    monkeypatch.setattr(EtcdMembers, "make_certificate", lambda _: None)
    monkeypatch.setattr(node_rendezvous, "STALE_SECONDS", 0.04)
    monkeypatch.setattr(allocation_meeting, "SINFO_SECONDS", 0.0)
    monkeypatch.setattr(allocation_meeting, "step_nodes", lambda _: states)
    monkeypatch.setattr(allocation_meeting, "most_are_dead", most_are_dead)
    return made


@pytest.fixture
def saved_run(job):
    job.has_run(10, "checkpoint")
    saved(job.save, 10)


def launched(membership):
    assert membership.end is None
    return [info.node for info in membership.node_infos]


def test_node_joins_although_the_masters_name_does_not_resolve(nodes, monkeypatch):
    def resolve(host, *args, plain=socket.getaddrinfo, **kwargs):
        if host == "pending-pod":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return plain("127.0.0.1", *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert launched(nodes.meet([1, 0, 2, 3], peer="pending-pod")) == [0, 1, 2, 3]


def test_a_long_wait_is_explained_once(nodes, monkeypatch):
    said = []
    monkeypatch.setattr(allocation_meeting, "QUIET_SECONDS", 0.0)
    monkeypatch.setattr(StartWatch, "say", lambda _, line: said.append(line))
    nodes.meet([0, 1, 2], "health.spawn_timeout_seconds=1")
    (line,) = said
    assert "waiting for node3" in line and "the same --run-dir and --save" in line


def test_nodes_that_are_absent_after_an_outage_are_neither_blamed_nor_final(nodes):
    nodes.watch.outage = "Stale file handle"
    end = nodes.meet([0, 1], IMPATIENT, is_slurm=True).end
    assert end.exit_code == 5 and not end.is_final
    assert not nodes.slurm.record().bad_hosts


def test_node_is_a_member_although_its_decision_seemed_to_fail(nodes, monkeypatch):
    def decide(folder, record, plain=StartFolder.decide):
        plain(folder, record)
        raise OSError(errno.ESTALE, "Stale file handle")

    monkeypatch.setattr(StartFolder, "decide", decide)
    assert launched(nodes.meet([0, 1, 2, 3])) == [0, 1, 2, 3]
    assert nodes.meeting.folder.path.name == "1" and not nodes.meeting.is_late


def test_new_run_starts_in_a_smaller_allocation_only_if_the_user_expects_one(nodes):
    small = {"nodes": 2, "is_slurm": True}
    end = nodes.meet([0, 1], **small).end
    assert end.exit_code == 2 and "needs 4 nodes, but its allocation has 2" in end.says
    assert launched(nodes.meet([0, 1], "slurm.requeue_to_grow=true", **small)) == [0, 1]


def test_saved_run_resumes_in_any_allocation_that_min_replicas_allows(nodes, saved_run):
    end = nodes.meet([0], "parallel.min_replicas=2", nodes=1, is_slurm=True).end
    assert "parallel.min_replicas is 2" in end.says and not end.is_final
    membership = nodes.meet([0], nodes=1, is_slurm=True)
    assert launched(membership) == [0] and membership.may_be_fewer


def test_start_learns_of_a_smaller_layout_that_failed_its_check(job, saved_run):
    def bans_after(generation, outcome):
        check = {"generation": generation, "kind": "fewer_replicas", "outcome": outcome}
        with (job.run_dir / "journal.jsonl").open("ab") as journal:
            journal.write(encode_entry(RecoveryCheckedEntry(reason="another loss", **check)))
            journal.write(encode_entry(RestartEntry(loop="megatron")))
        return [ban.subject for ban in job.prepare().run.shape.megatron.wrong_layouts]

    assert bans_after(2, "mismatch") == bans_after(3, "postponed") == ["fewer_replicas"]
    assert not bans_after(4, "verified")


def test_saved_run_needs_a_majority_of_its_launch(nodes, saved_run):
    assert nodes.meet([0, 1], IMPATIENT).end.exit_code == 5
    assert launched(nodes.meet([1, 2, 3], IMPATIENT)) == [1, 2, 3]


def test_saved_run_resumes_without_any_of_its_first_three_nodes(nodes, saved_run):
    assert launched(nodes.meet([3, 4, 5, 6], IMPATIENT, nodes=7)) == [3, 4, 5, 6]
    assert nodes.meeting.job.run.restart is not None and not nodes.meeting.is_late


def test_launch_does_not_wait_for_a_node_that_slurm_has_down(nodes, saved_run):
    assert launched(nodes.meet([0, 1, 2], "health.spawn_timeout_seconds=86400", is_slurm=True))
    assert not nodes.slurm.record().bad_hosts


@pytest.mark.parametrize("flaw", [{"problem": "no GPU"}, {"ahead": 3600.0}])
def test_unfit_node_is_left_out_and_remembered(nodes, saved_run, flaw):
    nodes.others = {1: flaw}
    assert launched(nodes.meet([0, 1, 2, 3], is_slurm=True)) == [0, 2, 3]
    assert nodes.slurm.record().bad_hosts.keys() == {"n1"}


@pytest.mark.parametrize(
    ("others", "are_members_dead", "is_slurm", "continues"),
    [
        ([2, 3], False, False, True),
        ([3], False, False, False),
        ([3], True, False, True),
        ([3], True, True, False),
    ],
)
def test_half_of_the_nodes_continue_only_if_the_old_etcd_is_dead_and_no_requeue_can_help(
    nodes, saved_run, others, are_members_dead, is_slurm, continues
):
    nodes.meet([0, 1, 2, 3], IMPATIENT, is_slurm=is_slurm)
    nodes.are_members_dead = are_members_dead
    membership = nodes.meet_again({node: {} for node in others})
    assert (nodes.meeting.folder.successor() is not None) == continues
    assert continues or "2 of its 4 nodes left, and needs a majority" in membership.end.says


def test_nodes_meet_again_during_an_upgrade_but_without_a_newcomer_that_differs(nodes, saved_run):
    nodes.meet([0, 1, 2, 3])
    others = {1: {"version": "9", "settings": "newer"}, 2: {"settings": "wrong"}, 3: {}}
    assert launched(nodes.meet_again(others, newcomers={2, 3})) == [0, 1, 3]


def test_job_that_cannot_spare_a_drained_member_ends_as_saved(nodes, saved_run):
    nodes.meet([0, 1, 2, 3], "parallel.min_replicas=4")
    end = nodes.meet_again({1: {}, 2: {}}, End(18, "saved: SIGTERM.", meets_again=True)).end
    assert (end.exit_code, end.meets_again) == (18, False)


def test_majority_of_the_previous_launch_continues_past_the_refusal_of_a_stray(nodes, saved_run):
    nodes.meet([0, 1, 2], IMPATIENT)
    stray = nodes.meeting.folder.following()
    stray.path.mkdir()
    stray.decide(NodeMembership("launch", 3, (), End(5, "refused: n0 did not register")))
    assert launched(nodes.meet_again({2: {}})) == [0, 2]


def test_drains_outlast_a_new_etcd_but_not_a_new_launch():
    journal = [
        DrainRequestedEntry(node=0, reason="old"),
        RestartEntry(),
        DrainRequestedEntry(node=1, reason="new fans"),
        DrainRequestedEntry(node=2, reason="a mistake"),
        RestartEntry(reason="etcd is gone"),
        DrainRequestedEntry(node=2, reason=""),
    ]
    assert standing_requests(journal) == (DrainRequested(1, "new fans"),)


def test_nodes_stop_meeting_if_no_launch_trains(nodes, saved_run):
    nodes.meet([0, 1, 2, 3])
    assert "3 launches in a row" in nodes.meet_again({1: {}, 2: {}, 3: {}}, fruitless=3).end.says
