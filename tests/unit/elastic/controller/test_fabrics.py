"""The planner knows each node's NVLink domain, from its agent or from its Kubernetes label."""

import pytest
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.controller.base.events import DomainLabels
from everstep.elastic.planning.shape.job_shape import cluster_devices
from everstep.health.events import DeviceId
from everstep.health.node_signals import CLIQUE, NO_CLUSTER, KubeNode, Metadata, node_state


def fabrics(stage):
    return dict(stage.controller._job.shape.megatron.fabrics)


@pytest.mark.parametrize("successors", [False, True])
def test_a_spare_in_the_same_domain_replaces_a_single_gpu(successors):
    stage = MegatronStage(shape_of(replicas=1, across_nodes=False), 4, successors=successors)
    for node, name in enumerate("aba"):
        stage.record(node, fabric=name)
    stage.commit(3)
    stage.kill(DeviceId(0, 0), fabric="a")
    stage.answer()
    assert {member.device.node for member in stage.ranks} <= {0, 2}
    assert stage.plan.generation == 2 and len(stage.entries("nvlink_domain")) == 3


def test_a_lost_node_keeps_its_domain_until_another_host_takes_its_number():
    stage = MegatronStage(successors=True)
    for name in "aba":
        stage.record(1, fabric=name)
    stage.lose_node(1)
    stage.succeed()
    assert fabrics(stage) == {1: "a"}
    stage.node_returns(1)
    assert fabrics(stage) == {}


def test_labels_fill_in_for_agents_and_survive_a_change_of_leader():
    stage = MegatronStage()
    stage.record(0, kube_node="x", fabric="own")
    stage.record(1, kube_node="y")
    stage._keep(stage.controller.handle(DomainLabels({"x": "a", "y": "a", "z": "b"}), stage.now))
    stage.record(2, kube_node="z")
    stage.succeed()
    assert fabrics(stage) == {0: "own", 1: "a", 2: "b"}


def test_domains_survive_a_new_shape_as_after_an_update_or_scaling():
    stage = MegatronStage()
    stage.record(0, fabric="a")
    assert fabrics(stage) == {0: "a"}
    stage.controller._job.shape = shape_of(batch=24)
    assert fabrics(stage) == {0: "a"}


@pytest.mark.parametrize(("label", "domain"), [("7b96.1", "7b96.1"), (f"{NO_CLUSTER}.32766", "")])
def test_the_label_of_an_hgx_node_names_no_domain(label, domain):
    node = KubeNode(Metadata("x", labels={CLIQUE: label}))
    assert node_state(node, KubernetesConfig()).nvlink_domain == domain


class RacksOfThree(MegatronStage):
    """Nodes of two GPUs in racks of three. The last node, number 4, is late."""

    is_late = True

    def record(self, node, **fields):
        if node < 4 or not self.is_late:
            super().record(node, fabric=f"rack{node // 3}", **fields)


@pytest.mark.parametrize(("arrives", "nodes"), [(True, {0, 1, 3, 4}), (False, {0, 1})])
def test_a_job_whose_groups_do_not_fill_a_rack_waits_for_its_spare_nodes(arrives, nodes):
    shape = shape_of(replicas=4, across_nodes=False, replicas_together=2, neighbors=4)
    stage = RacksOfThree(shape, spares=2, runs=False)
    assert stage.controller.plan is None
    stage.is_late = not arrives
    stage.record(4)
    if not arrives:
        stage.wait(10_000)
        stage.wait()
    assert {member.device.node for member in stage.ranks} == nodes


def test_a_spare_node_takes_all_ranks_of_a_node_at_the_level_restarts(monkeypatch):
    monkeypatch.setattr("megatron_stage.devices_of", lambda *_, **__: cluster_devices(2, 2))
    rules = {"only_restarts": True, "neighbors": 2, "neighbors_share_host": True}
    stage = MegatronStage(shape_of(1, 1, 2, across_nodes=False, fewest_replicas=2, **rules))
    stage.kill(DeviceId(0, 1))
    stage.answer()
    assert [member.device for member in stage.ranks] == [DeviceId(1, 0), DeviceId(1, 1)]
