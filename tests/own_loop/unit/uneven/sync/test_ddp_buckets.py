"""The computed layout of a bucket for any rank, compared with DDP's real buffers."""

from math import prod

import torch
from dense import cut
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.uneven.layout.buckets import part_elements, plan_buckets
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.ntp.uneven.sync.ddp import DdpBucket
from tests.own_loop.unit.uneven.layout.test_buckets import numbered, replicas, tensors, within

CPU = torch.device("cpu")


@settings(derandomize=True, max_examples=50)
@given(tensors(), replicas(), st.integers(1, 7), st.data())
def test_a_shard_is_the_run_that_ddp_gathers_from(specs, replica, count, data):
    prepare()
    slot = data.draw(st.sampled_from(replica.active))
    part = OptimizerShard(data.draw(st.integers(0, count - 1)), count)
    specs = max(plan_buckets(specs, replica.shards.tp_base, 1 << 20), key=len)
    # All elements have numbers of their own, from 1, so that padding is told from them.
    whole = {spec: numbered(spec).double() + 1 + 1000 * n for n, spec in enumerate(specs)}
    local = {spec: cut(spec, replica, slot, whole[spec]).flatten() for spec in specs}
    values = {
        name: torch.cat([local[spec] for spec in specs if spec.parameter == name])
        for name in {spec.parameter for spec in specs}
    }
    parameters = {name: nn.Parameter(torch.empty_like(each)) for name, each in values.items()}
    bucket = DdpBucket(specs, parameters, replica.shards, slot, part, torch.float64, CPU)
    for name, each in parameters.items():
        each.data.copy_(values[name])
        each.main_grad.copy_(values[name])
    runs = []
    bucket.start_gather(lambda _whole, own: runs.append(own))
    (run,) = runs
    assert torch.equal(bucket.own_gradients, run)
    held = part_elements(specs, replica.shards, slot, part)
    wanted = sorted(n for s in specs for n in local[s][list(held[s.name])].tolist())
    assert sorted(run[run > 0].tolist()) == wanted
    blocks = list(bucket.blocks(bucket.gradients, part))
    assert sum(prod(box.shape) for _, box, _ in blocks) == len(wanted)
    for spec, box, view in blocks:
        assert torch.equal(view, within(whole[spec], box.start, box.shape))
    assert all(torch.equal(bucket.gradient(spec.name), local[spec]) for spec in specs)
