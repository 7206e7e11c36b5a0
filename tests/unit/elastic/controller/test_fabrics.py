"""The planner knows each node's NVLink domain, from its agent or from its Kubernetes label."""

import pytest
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.controller.events import DomainLabels
from everstep.health.events import DeviceId
from everstep.health.node_signals import CLIQUE, NO_CLUSTER, KubeNode, Metadata, node_state


def fabrics(stage):
    return dict(stage.controller._job.planner.shape.megatron.fabrics)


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
