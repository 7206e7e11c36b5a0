"""The section ``megatron``: what everstep must know of a job that runs Megatron's own loop."""

from __future__ import annotations

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from everstep.elastic.config.base import Settings, Text
from everstep.elastic.config.cluster import MOST_DEVICES

LARGEST = 10**12


class LoadConfig(Settings):
    """The script's flags that decide at which iteration a new run starts."""

    folder: Text | None = None
    """--load, as an absolute path."""
    non_persistent: Text | None = None
    """The folder of global non-persistent checkpoints, if the script uses them."""
    step: int | None = Field(default=None, ge=0, le=10**9)
    """--ckpt-step."""
    finetune: bool = False
    """Whether only weights are loaded, as with --finetune."""
    iteration: int | None = Field(default=None, ge=0, le=10**9)
    """The iteration that follows a load, whatever was loaded: --override-ckpt-iteration, or 1 with
    --moe-use-upcycling."""
    pretrained: Text | None = None
    """--pretrained-checkpoint, as an absolute path."""


class ModelSizesConfig(Settings):
    """The sizes of the script's model, from which the planner estimates pace and memory."""

    layers: int = Field(default=1, ge=1, le=LARGEST)
    """Transformer layers, with those of multi-token prediction."""
    expert_layers: int = Field(default=0, ge=0, le=LARGEST)
    """How many of them are MoE layers."""
    hidden: int = Field(default=1, ge=1, le=LARGEST)
    """The hidden size."""
    vocabulary: int = Field(default=0, ge=0, le=LARGEST)
    """The size of the vocabulary; 0: the flags do not say."""
    heads: int = Field(default=1, ge=1, le=LARGEST)
    """Attention heads."""
    query_groups: int = Field(default=1, ge=1, le=LARGEST)
    """Query groups; with multi-latent attention as many as heads."""
    head_channels: int = Field(default=1, ge=1, le=LARGEST)
    """The mean of the channels of a head's keys and of its values."""
    head_parameters: int = Field(default=1, ge=1, le=LARGEST)
    """The parameters of one head's query and output projections."""
    group_parameters: int = Field(default=0, ge=0, le=LARGEST)
    """The parameters of one query group's key and value projections."""
    latent_parameters: int = Field(default=0, ge=0, le=LARGEST)
    """The parameters of a layer's down projections, with multi-latent attention."""
    ffn: int = Field(default=1, ge=1, le=LARGEST)
    """The hidden size of a dense MLP."""
    mlp_matrices: int = Field(default=2, ge=2, le=3)
    """3 if the MLPs are gated, and else 2."""
    experts: int = Field(default=0, ge=0, le=LARGEST)
    """Routed experts of a MoE layer."""
    experts_per_token: int = Field(default=0, ge=0, le=LARGEST)
    """--moe-router-topk."""
    expert_hidden: int = Field(default=0, ge=0, le=LARGEST)
    """The size of an expert's input."""
    expert_ffn: int = Field(default=0, ge=0, le=LARGEST)
    """The hidden size of an expert."""
    shared_ffn: int = Field(default=0, ge=0, le=LARGEST)
    """The hidden size of the shared experts."""
    expert_parallel: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """The expert-parallel size."""
    expert_tensor: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """The tensor-parallel size of the experts."""
    sequence_parallel: bool = False
    """--sequence-parallel."""
    gradient_bytes: int = Field(default=4, ge=2, le=4)
    """The bytes of one element of the gradient."""
    optimizer_bytes: int = Field(default=12, ge=0, le=100)
    """The bytes of master weights and optimizer state that a GPU holds for a parameter."""
    optimizer_instances: int = Field(default=0, ge=0, le=MOST_DEVICES)
    """Instances of the distributed optimizer; 0: the optimizer is not distributed."""

    @model_validator(mode="after")
    def _fit_together(self) -> Self:
        if self.heads % self.query_groups or self.expert_layers > self.layers:
            raise ValueError(
                f"{self.heads} heads in {self.query_groups} query_groups, and {self.expert_layers} "
                f"expert_layers of {self.layers} layers, are no model; have `everstep megatron` "
                "write the job"
            )
        return self


class GuestsConfig(Settings):
    """Whether a damaged replica can run as a guest, at a lower tensor-parallel degree or with
    adopted experts (docs/reduced-tp.md)."""

    why_not: Text | None = None
    """Why the job cannot have guests; null: it can, at these degrees."""
    degrees: tuple[Annotated[int, Field(ge=1, le=1000)], ...] = Field(default=(), max_length=1000)
    """The tensor-parallel degrees that a guest may have; without any, the job has no guests."""
    why_no_other_degrees: Text | None = None
    """Why it may not have the others."""
    model: ModelSizesConfig | None = None
    """null: a guest's pace follows from its degree alone, and memory is not checked."""


class ModuleConfig(Settings):
    """A module of a MIMO model, with the grid of ranks that the script gives it."""

    name: Text
    """Its name in the script; that of the language model is language."""
    first: int = Field(ge=0, le=MOST_DEVICES)
    """Its first rank."""
    tensor: int = Field(ge=1, le=MOST_DEVICES)
    """Its tensor-parallel size."""
    width: int = Field(ge=1, le=MOST_DEVICES)
    """The ranks of one replica in a pipeline stage: TP x CP."""
    replicas: int = Field(ge=1, le=MOST_DEVICES)
    """Its data-parallel size."""
    stages: int = Field(ge=1, le=MOST_DEVICES)
    """Its pipeline stages."""
    together: int = Field(ge=1, le=MOST_DEVICES)
    """It shrinks by so many replicas at a time, so that expert-parallel groups stay whole."""


class MegatronConfig(Settings):
    """For script.loop megatron. You may set snapshots, damaged_replicas and network_gbps. The rest
    follows from the script's flags, and is written by `everstep megatron --dry-run`
    (docs/fault-tolerance.md)."""

    snapshots: bool = True
    """Whether the state is copied to host memory after every step. Without that, a recovery loads
    Megatron's newest checkpoint, and a planned restart saves one first."""
    damaged_replicas: Literal["auto", "guest", "drop"] = "auto"
    """What becomes of a replica that lost a GPU, without a spare. auto: it runs as a guest if that
    is estimated to be faster than dropping it. guest: it does whenever it can. drop: never."""
    network_gbps: float = Field(default=400.0, ge=0.001, le=1e12)
    """Gigabits a second between two GPUs of different nodes, for the estimate of how long a guest
    takes to receive weights and send gradients."""
    bridge: bool = False
    """Whether the script calls Megatron Bridge, and not Megatron-LM."""
    context: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """The context-parallel size."""
    replicas_together: int = Field(default=1, ge=1, le=MOST_DEVICES)
    """The job shrinks by so many replicas at a time, so that its context-parallel groups,
    expert-parallel groups and optimizer instances stay whole."""
    adjacent_replicas: int = Field(default=0, ge=0, le=MOST_DEVICES)
    """With --use-tp-pp-dp-mapping, the replicas whose ranks come before their next pipeline stage;
    0: all."""
    virtual_stages: int = Field(default=1, ge=1, le=LARGEST)
    """Virtual pipeline stages of each rank."""
    microbatch_group: int = Field(default=0, ge=0, le=LARGEST)
    """The microbatches that a virtual pipeline stage runs in a row; 0 without virtual stages."""
    modules: tuple[ModuleConfig, ...] = Field(default=(), max_length=100)
    """The modules of a MIMO model, by rank, if they have GPUs of their own. Each GPU of such a job
    counts as one replica in all other settings (docs/workloads.md)."""
    why_not_fewer: Text | None = None
    """Why the job cannot run on fewer replicas; null: it can."""
    why_no_snapshots: Text | None = None
    """Why a snapshot cannot hold the job's state; null: it can, as far as the flags show."""
    state_bytes: int = Field(default=0, ge=0, le=10**16, json_schema_extra={"unit": "bytes"})
    """A low estimate of the size of a snapshot, over all ranks, with which host memory is checked
    before anything starts; 0: only the ranks check it, exactly, before the first step."""
    guests: GuestsConfig = Field(default_factory=GuestsConfig)
    """Whether damaged replicas can run as guests, and the sizes of the model."""
    load: LoadConfig = Field(default_factory=LoadConfig)
    """Where a new run starts."""

    @property
    def without_snapshots(self) -> str:
        """Why the job takes no snapshots, as a clause; empty if it takes them."""
        return (self.why_no_snapshots or "") if self.snapshots else "megatron.snapshots is false"
