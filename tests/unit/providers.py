"""Providers of models, most of them with a mistake that a user may make."""

import json
import os
from dataclasses import dataclass

import torch
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.transformer import TransformerConfig, TransformerLayer
from megatron.core.transformer.heterogeneous.heterogeneous_config import (
    HeterogeneousTransformerConfig,
)

from examples.custom_model.my_model import Mixer, provider

SIZES = {"num_layers": 2, "hidden_size": 32, "num_attention_heads": 8}
STILL = SIZES | {"hidden_dropout": 0.0, "attention_dropout": 0.0}


def unlike_layers():
    blocks = [
        {"attention": {"num_query_groups": groups}, "ffn": {"ffn_hidden_size": columns}}
        for groups, columns in ((4, 25), (8, 14))
    ]
    text = json.dumps({"block_configs": blocks})
    return HeterogeneousTransformerConfig(**STILL, heterogeneous_layers_config_encoded_json=text)


class FrozenLayer(TransformerLayer):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.requires_grad_(False)


def frozen_in_the_middle():
    layers = [get_gpt_layer_local_spec() for _ in range(3)]
    layers[1].module = FrozenLayer
    return TransformerConfig(**STILL | {"num_layers": 3}), layers


def default_layer_spec(config):
    raise ImportError("it needs Transformer Engine")


@dataclass
class GPTModelProvider(TransformerConfig):
    """As that of Megatron Bridge: a configuration that is completed late."""

    transformer_layer_spec: object = default_layer_spec
    position_embedding_type: str = "learned_absolute"
    share_embeddings_and_output_weights: bool = True
    seq_length: int = 40
    vocab_size: int = 256

    def __post_init__(self):
        pass

    def finalize(self):
        super().__post_init__()

    def provide(self):
        raise AssertionError


def bridged():
    return GPTModelProvider(**STILL)


def _with(change):
    class Changed(Mixer):
        def __init__(self, config, **kwargs):
            super().__init__(config, **kwargs)
            change(self, config)

    config, layers, axes = provider()
    layers[1].submodules.self_attention = Changed
    return config, layers, axes


def packed():
    return _with(lambda mixer, _: delattr(mixer.enter.weight, "partition_sizes"))


def ignores_group():
    def change(mixer, config):
        mixer.gain = torch.nn.Parameter(torch.ones(config.mixer_heads))

    return _with(change)


def sums_nothing():
    def change(mixer, config):
        mixer.leave.forward = lambda values: (values @ mixer.leave.weight.T, None)

    return _with(change)


def half_summed():
    """A whole tensor that is used between the linear layers, and behind them too."""

    def change(mixer, config):
        mixer.register_forward_hook(lambda it, _, out: (out[0] * it.norm.weight.mean(), None))

    return _with(change)


def running_mean():
    def change(mixer, config):
        mixer.register_buffer("seen", torch.zeros(1))
        mixer.register_forward_hook(lambda it, _, out: (it.seen.add_(1), out)[1])

    return _with(change)


def needs_a_gpu():
    def kernel(*_):
        raise RuntimeError("no kernel for this device")

    return _with(lambda mixer, _: mixer.register_forward_hook(kernel))


def random_buffer():
    return _with(lambda mixer, _: mixer.register_buffer("order", torch.randperm(99)))


def starts_silent():
    def change(mixer, config):
        sizes = mixer.leave.input_size, config.hidden_size
        named = {"bias": False, "input_is_parallel": True, "skip_bias_add": True}
        mixer.leave = type(mixer.leave)(
            *sizes, config=config, init_method=torch.nn.init.zeros_, **named
        )

    return _with(change)


def no_axis():
    return provider()[:2]


def half_an_axis():
    return *provider()[:2], {"gate": "mixer_heads"}


def misspelt_axis():
    return *provider()[:2], {"gate": "mixer_head"}


def a_module():
    return torch.nn.Linear(1, 1)


def raises():
    return {}["size"]


def dies():
    os.kill(os.getpid(), 9)


class OwnCore(torch.nn.Module):
    def __init__(self, **_):
        super().__init__()


def own_core():
    layer = get_gpt_layer_local_spec()
    layer.submodules.self_attention.submodules.core_attention = OwnCore
    return TransformerConfig(**STILL), layer


class Dropping(Mixer):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.dropout = torch.nn.Dropout(config.hidden_dropout)


def dropout():
    config, layers, axes = provider()
    config.hidden_dropout, layers[1].submodules.self_attention = 0.1, Dropping
    return config, layers, axes
