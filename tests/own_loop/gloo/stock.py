"""megatron-core's own models in one process on a CPU, with the weights of one of ours."""

import re

import torch


def begin():
    """Do what Megatron's scripts do before they build a model."""
    from megatron.core import parallel_state
    from megatron.core.transformer import utils

    class OnCpu:
        def __getattr__(self, name):
            return getattr(torch, name)

        def ones(self, *size, device=None, **options):
            return torch.ones(*size, **options)

    torch.Tensor.cuda, utils.torch = lambda self, *_, **__: self, OnCpu()
    parallel_state.destroy_model_parallel()
    parallel_state.initialize_model_parallel()


def counterpart(name, ours):
    """What `ours`, tensors by name, have of a tensor of megatron-core's model."""
    name = name.replace(".transformer_layer.", ".mtp_model_layer.")
    name = name.replace(".final_norm.", ".final_layernorm.")
    if match := re.fullmatch(r"(.*)local_experts\.(\d+)\.linear_fc(\d)\.weight", name):
        return ours[f"{match[1]}weight{match[3]}"][int(match[2])]
    return ours[name]


def take_weights(model, ours):
    for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
        if tensor.requires_grad or name.endswith("expert_bias"):
            tensor.data.copy_(counterpart(name, ours).view_as(tensor))
