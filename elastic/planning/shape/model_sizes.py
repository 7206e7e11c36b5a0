"""Estimates of the work, parameters and activations of one rank. Pure.

The estimates follow from the script's flags, for dense or MoE transformers. They count only
the large matrices, and assume evenly spread layers. The methods take either the model's own
`Sizes` or the padded sizes of a reduced-TP replica (`ntp.padded.padding`).
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from everstep.ntp.padded.padding import Sizes, padded, padded_vocabulary
from everstep.ntp.padded.pipelines import layers_of_virtual_stages, layers_per_rank


class GuestSize(NamedTuple):
    """The parallel sizes of a guest: its replicas, and their TP degree and pipeline."""

    replicas: int
    degree: int
    stages: int
    chunks: int = 1
    """The virtual stages of each pipeline stage."""

    @property
    def gpus(self) -> int:
        """The number of its ranks."""
        return self.replicas * self.degree * self.stages

    @property
    def bubble(self) -> float:
        """The time that its pipeline takes to fill and to drain, in its own microbatches."""
        return (self.stages - 1) / self.chunks


class Parameters(NamedTuple):
    """The parameter counts of one rank. Experts have their own data-parallel groups."""

    dense: float
    experts: float


class Load(NamedTuple):
    """What a rank of the largest pipeline stage holds. Activations are in bytes per sample."""

    parameters: Parameters
    kept: float
    """The activations that all layers of the stage keep for the backward pass."""
    recomputed: float = 0.0
    """The activations that the backward pass recomputes at one time."""
    logits: float = 0.0
    layers: int = 1
    whole_layer: float = 0.0
    """All activations of one layer."""
    layer_input: float = 0.0
    """What a layer keeps if it is recomputed."""
    swiglu: float = 0.0
    """What a layer frees if only its MLP's activation function is."""
    work: float = 1.0
    """The work of the busiest stage, in layers. That may be the one with the output layer."""

    @classmethod
    def unknown(cls, relative: float) -> Load:
        """Return a load that is only known `relative` to a full replica's, until it is measured."""
        return cls(Parameters(relative, 0.0), relative)


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelSizes:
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
    attention_layers: int | None = None
    untied_output: bool = False
    recomputed_layers: int = 0
    recomputed_modules: tuple[str, ...] = ()
    keeps_swiglu: bool = False
    tp_overlap: bool = False
    ep_overlap: bool = False
    flex_dispatcher: bool = False
    fp8_weights: bool = False
    node_gpus: int = 8
    """The number of GPUs in a node."""
    flops: float
    """The floating-point operations per second that a GPU sustains in training."""
    network_bytes: float
    """The bytes per second that a GPU sends to a GPU on another node."""

    @property
    def guest_weight_bytes(self) -> int:
        """A guest's bytes per weight. It has both forms of weights that the job stores in FP8."""
        # An FP8 weight and its transpose are as large as the 16-bit weight that they replace.
        return self.weight_bytes * (2 if self.fp8_weights else 1)

    @property
    def attentions(self) -> int:
        """The number of attention blocks. A GPTModel has one in each layer."""
        return self.layers if self.attention_layers is None else self.attention_layers

    @property
    def recomputed_share(self) -> float:
        """The fraction of the layers whose whole forward pass runs twice."""
        return min(1.0, self.recomputed_layers / self.layers)

    @property
    def can_free_swiglu(self) -> bool:
        """Whether every layer has a gated MLP that keeps the output of its activation function."""
        is_kept = self.mlp_matrices == 3 and "mlp" not in self.recomputed_modules
        return is_kept and not (self.expert_layers or self.keeps_swiglu)

    def routed(self, sizes: Sizes) -> float:
        """Return the experts per token, as the busiest rank sees it."""
        # Padding experts get no tokens, so ranks without them get more than the mean.
        return self.experts_per_token * sizes.experts / self.sizes.experts if sizes.experts else 0.0

    def stretch(self, sizes: Sizes) -> float:
        """Return the factor by which padding lengthens a sequence."""
        return sizes.sequence / self.sizes.sequence if sizes.sequence else 1.0

    def work(self, sizes: Sizes) -> float:
        """Return the multiplications per token of one TP rank, summed over all stages."""
        # Causal attention multiplies a query with half of the keys and half of the values.
        scores = self.attentions * self.sequence * sizes.heads * self.head_channels
        work: float = self._divided(sizes) + scores + self._embedding(sizes)
        work += self.attentions * self.latent_parameters
        work += self.expert_layers * self.routed(sizes) * self._expert(sizes)
        return work * self.stretch(sizes) / sizes.tensor

    def parameters(self, sizes: Sizes, stages: int, chunks: int = 1) -> Parameters:
        """Return the parameter counts of one rank in the largest pipeline stage."""
        share = layers_per_rank(self.layers, stages, chunks) / self.layers
        embeddings = 2 if self.untied_output and stages == 1 else 1
        dense = (share * self._divided(sizes) + embeddings * self._embedding(sizes)) / sizes.tensor
        dense += share * self.attentions * self.latent_parameters
        experts = share * self.expert_layers * sizes.experts * self._expert(sizes)
        return Parameters(dense, experts / (sizes.expert_parallel * sizes.expert_tensor))

    def owners(self, replicas: int) -> Parameters:
        """Return the number of ranks that update each parameter, among so many full replicas."""
        instances = self.optimizer_instances
        return Parameters(instances, instances) if instances else self._copies(replicas)

    def shard(self, held: Parameters, replicas: int) -> float:
        """Return how many of its `held` parameters a rank updates, among so many full replicas."""
        if not self.optimizer_instances:
            return sum(held)
        dense, experts = self._copies(replicas)
        return self.optimizer_instances * (held.dense / dense + held.experts / experts)

    def load(self, sizes: Sizes, stages: int, chunks: int = 1) -> Load:
        """Return the parameters and activations of one rank."""
        everything = self._activations(sizes, ())
        selected = self._activations(sizes, self.recomputed_modules)
        share = self.recomputed_share
        # A HybridModel recomputes attention and MLP separately, and keeps the input of each.
        inputs = (1 + (self.attention_layers or 0) / self.layers) * self._hidden_state(sizes)
        kept = share * inputs + (1 - share) * selected
        tokens = self.sequence * self.stretch(sizes)
        logits = tokens * self._embedding(sizes) / self.hidden / sizes.tensor
        layers = layers_per_rank(self.layers, stages, chunks)
        size = tokens * self.weight_bytes
        return Load(
            self.parameters(sizes, stages, chunks),
            kept=size * kept * layers,
            recomputed=size * (everything if share else everything - selected),
            # The loss makes a copy in float32.
            logits=logits * (self.weight_bytes + 4),
            layers=layers,
            whole_layer=size * everything,
            layer_input=size * inputs,
            swiglu=size * sizes.ffn / sizes.tensor if self.can_free_swiglu else 0.0,
            work=max(layers, self._last_stage_work(stages, chunks)),
        )

    def _last_stage_work(self, stages: int, chunks: int) -> float:
        """Count the last stage's work in layers. Llama 3 8B's output layer is worth two."""
        output = self._embedding(self.sizes) / self.sizes.tensor
        layer = (self.work(self.sizes) - output) / self.layers
        counts = layers_of_virtual_stages(self.layers, stages, chunks)
        return sum(counts[stages - 1 :: stages]) + output / layer

    def _activations(self, sizes: Sizes, recomputed: tuple[str, ...]) -> float:
        """Count the elements per token that a rank keeps of an average layer.

        Attention is taken to be fused, so it keeps no scores.
        """

        def unless(module: str, elements: float) -> float:
            return 0.0 if module in recomputed else elements

        attentions = self.attentions / self.layers
        # Attention and MLP each have a norm, with an input and an output.
        norms = (attentions + 1) * (1 + unless("layernorm", 1)) * self._hidden_state(sizes)
        heads = sizes.heads + unless("mla_up_proj", sizes.heads + 2 * sizes.query_groups)
        dense = unless("mlp", self.mlp_matrices * sizes.ffn)
        expert = (self.mlp_matrices - 1 + unless("moe_act", 1)) * sizes.expert_ffn
        routed = self.routed(sizes) * (sizes.expert_tensor * self.expert_hidden + expert)
        shared = unless("shared_experts", self.mlp_matrices * sizes.shared_ffn)
        sparse = self.expert_layers / self.layers
        mlp = (1 - sparse) * dense + sparse * unless("moe", routed + shared)
        return norms + (attentions * heads * self.head_channels + mlp) / sizes.tensor

    def _hidden_state(self, sizes: Sizes) -> float:
        """Count a rank's elements per token between two layers."""
        return self.hidden / sizes.tensor if sizes.sequence else self.hidden

    def _copies(self, replicas: int) -> Parameters:
        """Count the ranks that hold each parameter, among so many full replicas."""
        ranks_of_experts = self.sizes.expert_parallel * self.sizes.expert_tensor
        return Parameters(replicas, replicas * self.sizes.tensor / ranks_of_experts)

    def _divided(self, sizes: Sizes) -> int:
        """Count the parameters that TP shards in all layers, without routed experts."""
        attention = sizes.heads * self.head_parameters + sizes.query_groups * self.group_parameters
        columns = (self.layers - self.expert_layers) * sizes.ffn
        columns += self.expert_layers * sizes.shared_ffn
        return self.attentions * attention + columns * self.mlp_matrices * self.hidden

    def _embedding(self, sizes: Sizes) -> int:
        """Count the parameters of the embedding. The output layer has the same number."""
        return self.hidden * padded_vocabulary(self.vocabulary, self.sizes.tensor, sizes.tensor)

    def _expert(self, sizes: Sizes) -> int:
        """Count the parameters of one expert."""
        return sizes.expert_ffn * self.mlp_matrices * self.expert_hidden


@lru_cache(maxsize=4096)
def load_of(model: ModelSizes, stages: int, guest: GuestSize | None) -> Load:
    """Return the load of a rank in a `guest`, or else in a full replica, which has `stages`."""
    if guest is None:
        return model.load(model.sizes, stages)
    sizes = padded(model.sizes, guest.degree, guest.replicas)
    # The script's own virtual stages are taken to be balanced.
    return model.load(sizes, guest.stages, guest.chunks if guest.stages < stages else 1)
