"""The fused Adam computes torch's update, with the same bits at any offset and in any shard."""

import pytest
import torch

from tests.emulator.forking import call
from tests.own_loop.unit.step.test_optim import check_like_adamw, check_places_and_cuts

pytestmark = pytest.mark.chaos


@pytest.mark.parametrize("check", [check_like_adamw, check_places_and_cuts])
def test_the_update_on_a_gpu(check):
    call(check, torch.float32, torch.device("cuda"))
