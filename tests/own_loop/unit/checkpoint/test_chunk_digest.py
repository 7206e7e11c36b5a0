"""Digests of segments of KV groups and of experts."""

import pytest
import torch

from everstep.ntp.layout.atoms import EXPERT, EXPERT_BLOCK, KV_GROUP, QUERY_HEAD, TensorSpec
from everstep.ntp.layout.ranges import Range
from everstep.trainer.own_loop.checkpoint.chunk_digest import chunk_digest, chunk_keys


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(
    ("name", "shape", "dim", "axes", "tables"),
    [
        ("qkv", (2, 12, 300), 0, (KV_GROUP, QUERY_HEAD), 1),
        ("proj", (300, 2, 12), 1, (KV_GROUP, QUERY_HEAD), 1),
        ("weight1", (2, 2, 12, 300), 0, (EXPERT, EXPERT_BLOCK), 4),
        ("weight2", (2, 300, 12), 0, (EXPERT, EXPERT_BLOCK), 4),
    ],
)
def test_pieces_add_up_to_the_whole_and_heads_take_one_pass(name, shape, dim, axes, tables, dtype):
    whole = TensorSpec(name=name, shape=shape, axis=axes[0], atom_dim=dim)
    spec, values = whole.split_by(axes[1], 4), torch.randn(shape, dtype=dtype)
    atoms = [each for one in values.split(1, dim) for each in one.chunk(4, spec.cut_dim)]
    total = 0
    for owned in ((Range(5, 8), Range(0, 1)), (Range(1, 5),)):
        own = torch.cat([each for run in owned for each in atoms[run.start : run.stop]], dim)
        keys = chunk_keys(spec, owned, own)
        assert len(keys) == tables
        total += int(chunk_digest(own, keys))
    expected = chunk_digest(values, chunk_keys(whole, [Range(0, 2)], values))
    assert total % 2**64 == int(expected) % 2**64
