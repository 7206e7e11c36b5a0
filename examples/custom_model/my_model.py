"""A GPT whose second layer has a mixer of its own in the place of attention."""

import torch
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear
from megatron.core.transformer import TransformerConfig
from torch import nn


class Mixer(nn.Module):
    """Each head keeps a running mean of its inputs; two heads share a gate."""

    def __init__(self, config, pg_collection, **_):
        super().__init__()
        slots, hidden, self.width = pg_collection.tp.size(), config.hidden_size, 4
        heads, gates = config.mixer_heads // slots, config.mixer_gates // slots
        self.sizes = [heads * self.width, gates]
        common = {
            "config": config,
            "init_method": None,
            "tp_group": pg_collection.tp,
            "bias": False,
        }
        self.enter = ColumnParallelLinear(hidden, sum(self.sizes) * slots, **common)
        self.enter.weight.partition_sizes = self.sizes  # for everstep: two fused matrices
        self.gain = nn.Parameter(torch.linspace(0.5, 1.5, heads))
        self.norm = nn.RMSNorm(self.width, eps=1e-5)
        self.leave = RowParallelLinear(
            self.sizes[0] * slots, hidden, input_is_parallel=True, skip_bias_add=True, **common
        )

    def forward(self, hidden, **_):  # [sequence, batch, hidden]
        inputs, gates = self.enter(hidden)[0].split(self.sizes, dim=-1)
        means = self.norm(inputs.unflatten(-1, (-1, self.width)).cumsum(0))
        gates = gates.sigmoid().repeat_interleave(2, dim=-1) * self.gain
        return self.leave((means * gates.unsqueeze(-1)).flatten(2))


def provider():
    config = TransformerConfig(
        num_layers=2, hidden_size=40, num_attention_heads=5, hidden_dropout=0, attention_dropout=0
    )
    config.mixer_heads, config.mixer_gates = 10, 5
    layers = [get_gpt_layer_local_spec(), get_gpt_layer_local_spec()]
    layers[1].submodules.self_attention = Mixer
    return config, layers, {"gate": ("mixer_gates", "mixer_heads")}  # for everstep: a new axis
