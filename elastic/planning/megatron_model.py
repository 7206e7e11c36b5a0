"""Estimates of the work and the parameters of one rank on Megatron's loop. Pure.

The estimates follow from the script's flags, for a GPT with dense or MoE layers. They count only
the large matrices, and assume balanced pipeline stages. The methods take either the model's own
`Sizes` or the padded sizes of a reduced-TP replica (`ntp.layout.padding`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from everstep.ntp.layout.padding import Sizes, padded_vocabulary


class Parameters(NamedTuple):
    """The parameter counts of one rank. Experts have their own data-parallel groups."""

    dense: float
    experts: float


@dataclass(frozen=True, slots=True, kw_only=True)
class MegatronModel:
    """The sizes of a model, and the speeds of the hardware that trains it.

    `trainer.config.megatron.ModelSizesConfig` describes the fields that have no docstring here.
    """

    sizes: Sizes
    layers: int
    expert_layers: int
    hidden: int
    vocabulary: int
    sequence: int
    head_channels: int
    head_parameters: int
    group_parameters: int
    latent_parameters: int
    mlp_matrices: int
    expert_hidden: int
    experts_per_token: int
    weight_bytes: int
    gradient_bytes: int
    optimizer_bytes: int
    optimizer_instances: int
    flops: float
    """The floating-point operations per second that a GPU sustains in training."""
    network_bytes: float
    """The bytes per second that a GPU sends to a GPU on another node."""

    def work(self, sizes: Sizes) -> float:
        """Return the multiplications per token of one TP rank, summed over all stages."""
        # Causal attention multiplies a query with half of the keys and half of the values.
        scores = self.layers * self.sequence * sizes.heads * self.head_channels
        work: float = self._divided(sizes) + scores + self._embedding(sizes)
        work += self.layers * self.latent_parameters
        if sizes.experts:
            # Padding experts get no tokens, so ranks without them get more than the mean.
            routed = self.experts_per_token * sizes.experts / self.sizes.experts
            work += self.expert_layers * routed * self._expert(sizes)
        tokens = sizes.sequence / self.sizes.sequence if sizes.sequence else 1
        return work * tokens / sizes.tensor

    def parameters(self, sizes: Sizes, stages: int) -> Parameters:
        """Return the parameter counts of one rank in the largest pipeline stage."""
        share = -(-self.layers // stages) / self.layers
        dense = (share * self._divided(sizes) + self._embedding(sizes)) / sizes.tensor
        dense += share * self.layers * self.latent_parameters
        experts = share * self.expert_layers * sizes.experts * self._expert(sizes)
        return Parameters(dense, experts / (sizes.expert_parallel * sizes.expert_tensor))

    def _divided(self, sizes: Sizes) -> int:
        """Count the parameters that TP shards in all layers, without routed experts."""
        attention = sizes.heads * self.head_parameters + sizes.query_groups * self.group_parameters
        columns = (self.layers - self.expert_layers) * sizes.ffn
        columns += self.expert_layers * sizes.shared_ffn
        return self.layers * attention + columns * self.mlp_matrices * self.hidden

    def _embedding(self, sizes: Sizes) -> int:
        """Count the parameters of the embedding. The output layer has the same number."""
        return self.hidden * padded_vocabulary(self.vocabulary, self.sizes.tensor, sizes.tensor)

    def _expert(self, sizes: Sizes) -> int:
        """Count the parameters of one expert."""
        return sizes.expert_ffn * self.mlp_matrices * self.expert_hidden
