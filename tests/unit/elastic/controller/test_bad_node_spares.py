"""Nodes that failed in earlier jobs are the first to be spares, and the last spares to be used."""

from dataclasses import replace

import pytest
from megatron_stage import MegatronStage, shape_of


class NamedNodes(MegatronStage):
    """Three replicas of one node each. The spare nodes are the last to be ready."""

    def __init__(self, bad, spare_nodes):
        shape = replace(shape_of(across_nodes=False), bad_hosts=tuple(f"gpu{n}" for n in bad))
        super().__init__(shape, spares=2 * spare_nodes, successors=True)

    def record(self, node, **fields):
        super().record(node, host=f"gpu{node}", **fields)

    @property
    def nodes(self):
        return [member.device.node for member in self.ranks[::2]]


@pytest.mark.parametrize(
    ("bad", "spare_nodes", "used"),
    [
        ([1], 1, [0, 3, 2]),
        ([1], 0, [0, 1, 2]),
        ([9, 2, 0], 1, [0, 1, 3]),
        ([3, 0], 2, [4, 1, 2]),
    ],
)
def test_the_first_plan_leaves_out_the_worst_nodes_that_it_can(bad, spare_nodes, used):
    stage = NamedNodes(bad, spare_nodes)
    stage.commit(2)
    stage.wait()
    assert (stage.controller.generation, stage.nodes) == (1, used)


def test_a_bad_spare_is_used_after_the_good_one():
    stage = NamedNodes([3], spare_nodes=2)
    for node, used in (0, [4, 1, 2]), (1, [4, 3, 2]):
        stage.commit(4 + node)
        stage.lose_node(node)
        stage.answer()
        assert stage.nodes == used
        stage.run()
