"""The loss scale follows the rules of megatron-core's DynamicGradScaler."""

from __future__ import annotations

import torch
from hypothesis import given
from hypothesis import strategies as st
from megatron.core.optimizer.grad_scaler import DynamicGradScaler

from everstep.trainer.config.train import TrainConfig
from everstep.trainer.own_loop.step.loss_scale import initial_scale


def config(**settings: float) -> TrainConfig:
    least = {"steps": 1, "global_batch_size": 1, "micro_batch_size": 1, "seq_length": 1}
    return TrainConfig.model_validate(least | {"dtype": "float16"} | settings)


@given(
    finite=st.lists(st.booleans(), max_size=60),
    window=st.integers(1, 6),
    hysteresis=st.integers(1, 4),
)
def test_scales_are_those_of_megatron(finite: list[bool], window: int, hysteresis: int) -> None:
    train = config(
        initial_loss_scale=64, min_loss_scale=4, loss_scale_window=window, hysteresis=hysteresis
    )
    theirs = DynamicGradScaler.__new__(DynamicGradScaler)
    # Its constructor puts all on a GPU.
    theirs._scale, theirs.min_scale = torch.tensor([64.0]), torch.tensor([4.0])
    theirs.growth_factor, theirs.backoff_factor = torch.tensor([2.0]), torch.tensor([0.5])
    theirs.growth_interval, theirs.hysteresis = window, hysteresis
    theirs._growth_tracker, theirs._hysteresis_tracker = 0, hysteresis
    ours = initial_scale(train)
    for is_finite in finite:
        theirs.update(not is_finite)
        ours = ours.after(is_finite, train)
        assert ours.value == theirs._scale.item()


def test_other_types_have_none() -> None:
    assert initial_scale(config(dtype="bfloat16")).value == 1.0
