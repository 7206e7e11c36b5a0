"""Real agents and a controller decide whether a failed burn-in counts against a GPU."""

import pytest
from megatron_stage import LIMITS, MegatronStage, shape_of

from everstep.elastic.agent import events
from everstep.elastic.agent.machine import AgentMachine
from everstep.elastic.protocol.messages import BurnInVerdict, Ready
from everstep.health.classify import ProcessExited
from everstep.health.events import FaultKind

KINDS = FaultKind.SDC, FaultKind.PROCESS_EXIT, FaultKind.HANG


class Cluster(MegatronStage):
    """Each node is a replica or a spare, and has no agent until it joins."""

    def __init__(self, replicas, gpus, spare_nodes=0, **options):
        shape = shape_of(tensor=gpus, replicas=replicas)
        super().__init__(shape, spare_nodes * gpus, per_node=gpus, runs=False, **options)
        self.agents = {}
        self.spawns = []

    def record(self, node):
        """The agents write their own records."""

    def join(self, node, *results, life=1):
        """Start an agent whose burn-ins fail in these ways, or pass if that is None."""
        devices = tuple(device for device in self.devices if device.node == node)
        agent = self.agents[node] = AgentMachine(node, life, devices, "host:1", (), LIMITS)
        agent.handle(events.Recorded(tuple(self.sent(BurnInVerdict))))
        self.handle(agent.record)
        self.tell(agent, events.Notice.FORK_SERVER_READY)
        for member, kind in zip(agent.devices.members, results, strict=False):
            report = Ready(member, defect="it failed", defect_kind=kind) if kind else Ready(member)
            self.tell(agent, events.WorkerWrote(member, report))
            self.deliver()

    def deliver(self):
        for verdict in self.sent(BurnInVerdict):
            for agent in self.agents.values():
                self.tell(agent, verdict)

    def tell(self, agent, event):
        effects = agent.handle(event)
        self.spawns += [it for it in effects if isinstance(it, events.Spawn)]
        for write in (it for it in effects if isinstance(it, events.Write)):
            self.handle(write.message)
        for kill in (it for it in effects if isinstance(it, events.Kill)):
            self.end(kill.member)

    def end(self, member):
        ended = events.WorkerEnded(member, ProcessExited(*member, -9, ""), self.now)
        self.tell(self.agents[member.device.node], ended)

    @property
    def blamed(self):
        return [entry["device"] for entry in self.entries("failure")]


@pytest.mark.parametrize("successors", [False, True])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("nodes", "gpus"), [(1, 2), (2, 1), (3, 2)])
def test_job_starts_and_blames_no_gpu_if_all_fail(nodes, gpus, kind, successors):
    job = Cluster(nodes, gpus, successors=successors)
    for node in range(nodes):
        job.join(node, *[kind] * gpus)
    (warning,) = job.entries("burn_in_ignored")
    assert warning["gpus"] == len(job.ranks) == nodes * gpus
    assert job.sent(BurnInVerdict) == [BurnInVerdict(is_trusted=False)]
    assert not job.blamed and not job.entries("quarantined")


def test_new_workers_and_agents_skip_a_burn_in_that_all_have_failed():
    job = Cluster(2, 1)
    job.join(0, FaultKind.HANG)
    job.join(1, FaultKind.HANG)
    job.end(job.ranks[0])
    job.join(1, life=2)
    assert [spawn.skips_burn_in for spawn in job.spawns] == [False, False, True, True]


@pytest.mark.parametrize("bad", [0, 1])
def test_node_whose_gpus_all_fail_is_rejected_beside_one_that_passes(bad):
    job = Cluster(1, 2, spare_nodes=1)
    for node in 0, 1:
        job.join(node, *[FaultKind.SDC if node == bad else None] * 2)
    assert job.blamed == [f"node{bad}/0", f"node{bad}/1"]
    assert {member.device.node for member in job.ranks} == {1 - bad}
    assert len(job.spawns) == 4 and not job.entries("burn_in_ignored")


@pytest.mark.parametrize("kind", [FaultKind.PROCESS_EXIT, FaultKind.HANG])
def test_burn_in_that_crashes_on_one_gpu_of_two_is_repeated(kind):
    job = Cluster(1, 2)
    job.join(0, kind, None)
    assert job.blamed == ["node0/0"]
    assert [spawn.skips_burn_in for spawn in job.spawns] == [False] * 3


@pytest.mark.parametrize("kind", KINDS)
def test_only_gpu_of_a_job_is_rejected_only_for_a_wrong_result(kind):
    job = Cluster(1, 1)
    job.join(0, kind)
    assert bool(job.blamed) == (job.controller.plan is None) == (kind is FaultKind.SDC)


@pytest.mark.parametrize("kind", KINDS)
def test_missing_node_delays_the_verdict_and_excuses_no_wrong_result(kind):
    job = Cluster(1, 2, spare_nodes=1)
    job.join(0, kind, kind)
    job.wait(LIMITS.spawn_timeout_seconds - 1)
    assert not job.sent(BurnInVerdict)
    job.wait(1)
    job.wait()
    job.deliver()
    assert bool(job.blamed) == (job.controller.plan is None) == (kind is FaultKind.SDC)
