"""Transformer Engine's Adam computes torch's update, with the same bits in any sharding."""

import pytest
import torch

from everstep.trainer.own_loop.step.optim import _adam_class
from tests.emulator.forking import call
from tests.own_loop.unit.step.test_optim import check_like_adamw, check_places_and_cuts

pytestmark = pytest.mark.chaos


def with_fused_adam(check):
    check(torch.float32, torch.device("cuda"))
    return _adam_class(torch.zeros(1, device="cuda")).__module__


@pytest.mark.parametrize("check", [check_like_adamw, check_places_and_cuts])
def test_the_update_with_transformer_engine(check):
    assert call(with_fused_adam, check, transformer_engine=True).startswith("transformer_engine")
