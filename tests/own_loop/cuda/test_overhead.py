"""A step of everstep's loop meets its targets for operation counts, relative to megatron-core."""

import pytest
import torch

from benchmarks.overhead.counts import count
from tests.emulator.forking import call

pytestmark = pytest.mark.chaos


@pytest.mark.parametrize("layout", ["DP4", "EP4"])
def test_a_step_meets_its_targets(layout, tmp_path):
    rows = list(count(layout, tmp_path))
    assert not [row for row in rows if row.is_missed]
    assert all(row.everstep > 0 and row.megatron > 0 for row in rows)
    if layout == "DP4":
        theirs = {row.figure: row.megatron for row in rows}
        # Three quarters of 4 + 2 bytes are sent, and the optimizer's 12 bytes are in four shards.
        assert (theirs["sent"], theirs["state"], theirs["syncs"]) == (4.5, 9, 1)


def count_a_small_step():
    from tests.emulator.meter import Meter

    layer = torch.nn.Linear(10, 10, bias=False).cuda()
    values = [torch.ones(10, device="cuda") for _ in range(3)]
    mask = values[0] > 2
    meter = Meter()
    layer(values[0]).sum().backward()
    torch._foreach_mul_(values, 2.0)
    values[1][mask] = 0.0
    values[2].tolist()
    meter.end_step()
    values[0].sum().item()
    return {figure: sites.total() for figure, sites in meter.result().items()}


def test_the_meter_leaves_out_the_passes_and_the_next_step():
    counted = call(count_a_small_step)
    assert counted["syncs"] == 1
    # The loss's sum, its gradient of 1, all three multiplications, and the masked fill.
    assert counted["launches"] == 4
    assert counted["traffic"] == (40 + 4) + 4 + 3 * 80 + (10 + 80)
