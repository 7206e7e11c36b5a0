"""torch's functions for the ranks of a group work on a StableGroup, whatever serves it."""

from types import SimpleNamespace

import pytest
import torch.distributed as dist

from everstep.ntp.layout.groups import GroupAxis
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.ntp.uneven.model.global_state import use_tensor_group
from everstep.ntp.uneven.model.megatron_cpu import prepare


def test_ranks_follow_the_size_of_the_group():
    prepare()
    group = StableGroup(GroupAxis.TENSOR)
    groups = use_tensor_group(group)
    assert dist.get_rank(groups.cp) == 0
    for rank, size in ((3, 4), (1, 3), (0, 1), (2, 4)):
        group.communicator = SimpleNamespace(group=dist.ProcessGroup(rank, size))
        assert (dist.get_rank(group), dist.get_world_size(group)) == (rank, size)
        ranks = dist.get_process_group_ranks(group)
        assert ranks[rank] == dist.get_rank()
        assert [dist.get_group_rank(group, each) for each in ranks] == list(range(size))
        assert [dist.get_global_rank(group, each) for each in range(size)] == ranks
        with pytest.raises(ValueError, match="not part of group"):
            dist.get_group_rank(group, size)
