"""A workaround that megatron-core's layers need to train with frozen parameters."""

from __future__ import annotations

from torch import nn


def train_biases_of_frozen_weights(model: nn.Module) -> None:
    """Make the trainable biases of frozen ColumnParallelLinear weights receive gradients.

    megatron-core silently gives such a bias no gradient, so the bias is added outside the layer.
    Call this after the parameters are frozen.
    """
    from megatron.core.tensor_parallel import ColumnParallelLinear

    for module in model.modules():
        if (
            not isinstance(module, ColumnParallelLinear)
            or module.bias is None
            or module.skip_bias_add
        ):
            continue
        if (
            module.bias.requires_grad
            and module.weight is not None
            and not module.weight.requires_grad
        ):
            module.skip_bias_add = True
            module.register_forward_hook(lambda _, _inputs, output: (output[0] + output[1], None))
