"""The check of a snapshot's weights names a bad one, and ignores all other bytes."""

import math

import pytest
import torch

from everstep.trainer.features.snapshots.shards.snapshot_layout import (
    WEIGHT,
    Form,
    Region,
    lay_out,
    view_of,
)
from everstep.trainer.features.snapshots.weight_check import WeightCheck, weights_first


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_a_bad_weight_is_found_in_a_buffer_whose_other_bytes_are_nan(dtype, bad):
    form, values = Form(str(dtype), False), torch.full((5,), 6e4, dtype=dtype)
    regions = [Region(name, kind, form, 0, values) for name in "abc" for kind in (WEIGHT, "moment")]
    entries, size = lay_out(weights_first(regions))
    memory = torch.full((size,), 255, dtype=torch.uint8)
    weights = {it.parameter: view_of(it, memory).copy_(values) for it in entries[:3]}
    check = WeightCheck(entries, memory)
    assert check.first_not_finite() is None
    assert all(weight.equal(values) for weight in weights.values())
    for name in "cba":
        weights[name][-1] = bad
        assert check.first_not_finite() == name
