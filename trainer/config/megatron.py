"""The `megatron` section: snapshots, recoveries, and what follows from the script's flags."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from everstep.elastic.checkpoint.megatron_tracker import latest_iteration
from everstep.elastic.checkpoint.skipped import NON_PERSISTENT
from everstep.elastic.config.base import Settings, Text
from everstep.elastic.config.cluster import MAX_DEVICES
from everstep.elastic.planning.shape.job_shape import CudaGraphs

LARGEST = 10**12


def is_same_folder(folder: str | None, other: str) -> bool:
    """Return whether `folder` is given and is `other`, as when --load links to --save."""
    return folder is not None and os.path.realpath(folder) == os.path.realpath(other)


class LoadConfig(Settings):
    """The script's flags that decide what a new run loads, and a resume after they changed."""

    folder: Text | None = None
    """The script's `--load` directory, as an absolute path."""
    non_persistent: Text | None = None
    """Directory of Megatron's global non-persistent checkpoints, if the script uses them."""
    step: int | None = Field(default=None, ge=0, le=10**9)
    """The script's `--ckpt-step`."""
    finetune: bool = False
    """Whether the script loads only the weights, as with `--finetune` or `--moe-use-upcycling`."""
    iteration: int | None = Field(default=None, ge=0, le=10**9)
    """The script's `--override-ckpt-iteration`."""
    pretrained: Text | None = None
    """The script's `--pretrained-checkpoint`, as an absolute path."""
    resets: tuple[Text, ...] = Field(default=(), max_length=100)
    """The script's flags that leave a part of the checkpoint unloaded, such as `--no-load-optim`.
    """

    @property
    def renumbers(self) -> bool:
        """Whether training starts at another iteration than that of the loaded checkpoint."""
        return self.finetune or self.iteration is not None

    def has_base_in(self, save: str) -> bool:
        """Return whether the weights to fine-tune are in `save`, under another run's iteration."""
        return self.renumbers and is_same_folder(self.folder, save)

    def offered_iteration(self) -> int | None:
        """Return the iteration of the chosen checkpoint in --load, if any. Raises OSError."""
        if self.folder is None:
            return None
        return self.step or latest_iteration(self.folder)

    def own_non_persistent(self, save: str) -> str | None:
        """Return the directory of the non-persistent checkpoints that the run may resume from.

        The default one is relative to `save`.
        """
        if self.folder is None:
            # Megatron would load none of them, so they may be another run's.
            return None
        is_default = self.non_persistent == f"{self.folder}/{NON_PERSISTENT}"
        if self.renumbers and (not is_default or is_same_folder(self.folder, save)):
            # It may hold the run's initial weights, under the iteration of another run.
            return None
        return NON_PERSISTENT if is_default else self.non_persistent


class ModelSizesConfig(Settings):
    """The sizes of the script's model, from which the planner estimates speed and memory."""

    layers: int = Field(default=1, ge=1, le=LARGEST)
    """Number of transformer layers, including multi-token prediction layers."""
    expert_layers: int = Field(default=0, ge=0, le=LARGEST)
    """Number of MoE layers."""
    attention_layers: int | None = Field(default=None, ge=0, le=LARGEST)
    """Number of attention layers in a HybridModel, whose `layers` are its MLP and MoE layers."""
    hidden: int = Field(default=1, ge=1, le=LARGEST)
    """The hidden size."""
    vocabulary: int = Field(default=0, ge=0, le=LARGEST)
    """Vocabulary size, or 0 if the flags do not give it."""
    heads: int = Field(default=1, ge=1, le=LARGEST)
    """Number of attention heads."""
    query_groups: int = Field(default=1, ge=1, le=LARGEST)
    """Number of query groups. With multi-latent attention, it equals the number of heads."""
    head_channels: int = Field(default=1, ge=1, le=LARGEST)
    """Mean of a head's key dimension and value dimension."""
    head_parameters: int = Field(default=1, ge=1, le=LARGEST)
    """Number of parameters in one head's query and output projections."""
    group_parameters: int = Field(default=0, ge=0, le=LARGEST)
    """Number of parameters in one query group's key and value projections."""
    latent_parameters: int = Field(default=0, ge=0, le=LARGEST)
    """Number of parameters in a layer's down projections, with multi-latent attention."""
    ffn: int = Field(default=1, ge=1, le=LARGEST)
    """The hidden size of a dense MLP."""
    mlp_matrices: int = Field(default=2, ge=2, le=3)
    """Number of weight matrices in an MLP: 3 if it is gated, and 2 otherwise."""
    experts: int = Field(default=0, ge=0, le=LARGEST)
    """Number of routed experts in an MoE layer."""
    experts_per_token: int = Field(default=0, ge=0, le=LARGEST)
    """The script's `--moe-router-topk`."""
    expert_hidden: int = Field(default=0, ge=0, le=LARGEST)
    """The size of an expert's input."""
    expert_ffn: int = Field(default=0, ge=0, le=LARGEST)
    """The hidden size of an expert."""
    shared_ffn: int = Field(default=0, ge=0, le=LARGEST)
    """The hidden size of the shared experts."""
    expert_parallel: int = Field(default=1, ge=1, le=MAX_DEVICES)
    """The expert-parallel size."""
    expert_tensor: int = Field(default=1, ge=1, le=MAX_DEVICES)
    """The tensor-parallel size of the experts."""
    sequence_parallel: bool = False
    """The script's `--sequence-parallel`."""
    alignment: int = Field(default=1, ge=1, le=LARGEST)
    """The multiple to which a guest pads each rank's MLP columns and tokens for FP8."""
    fp8_weights: bool = False
    """The script's `--fp8-param-gather`."""
    gradient_bytes: int = Field(default=4, ge=2, le=4)
    """Bytes per gradient element."""
    optimizer_bytes: int = Field(default=12, ge=0, le=100)
    """Bytes of master weights and optimizer state that a GPU holds per parameter."""
    optimizer_instances: int = Field(default=0, ge=0, le=MAX_DEVICES)
    """Number of distributed optimizer instances, or 0 without a distributed optimizer."""
    untied_output: bool = False
    """The script's `--untie-embeddings-and-output-weights`."""
    recomputed_layers: int = Field(default=0, ge=0, le=LARGEST)
    """Number of layers that `--recompute-granularity full` recomputes."""
    recomputed_modules: tuple[Text, ...] = Field(default=(), max_length=100)
    """The script's `--recompute-modules`, with selective recomputation."""
    keeps_swiglu: bool = False
    """Whether recomputing SwiGLU would free no memory, as in FP8."""
    tp_overlap: bool = False
    """The script's `--tp-comm-overlap` (Userbuffers)."""
    ep_overlap: bool = False
    """The script's `--overlap-moe-expert-parallel-comm`."""
    flex_dispatcher: bool = False
    """Whether DeepEP or HybridEP dispatches the tokens."""

    @model_validator(mode="after")
    def _fit_together(self) -> Self:
        if self.heads % self.query_groups or self.expert_layers > self.layers:
            raise ValueError(
                f"A model cannot have {self.heads} heads in {self.query_groups} query_groups and "
                f"{self.expert_layers} expert_layers among {self.layers} layers. Generate the job "
                "file with `everstep megatron --dry-run`."
            )
        return self


class GuestsConfig(Settings):
    """The conditions under which a replica that lost a GPU can keep running on its other GPUs.

    Such a replica is called a guest. It runs at a lower TP degree, with fewer pipeline stages, or
    with the lost GPU's experts spread over its other GPUs (docs/reduced-tp.md).
    """

    degrees: tuple[Annotated[int, Field(ge=1, le=1000)], ...] = Field(default=(), max_length=1000)
    """TP degrees at which a replica that lost a GPU may keep running, as a guest replica. If the
    list is empty, no replica keeps running after it loses a GPU."""
    random_flag: Text | None = None
    """A flag, such as `--hidden-dropout`, whose random numbers differ in a guest, or null."""
    model: ModelSizesConfig | None = None
    """Sizes of the script's model, from which everstep estimates speed and memory after a failure,
    with or without guests. If null, both follow from the TP degree and the measured peak alone."""


class ModuleConfig(Settings):
    """One module of a multimodal (MIMO) model, with its parallel layout from the script."""

    name: Text
    """Name of the module in the script. The language model is named `language`."""
    first: int = Field(ge=0, le=MAX_DEVICES)
    """First rank of the module."""
    tensor: int = Field(ge=1, le=MAX_DEVICES)
    """Tensor-parallel size of the module."""
    width: int = Field(ge=1, le=MAX_DEVICES)
    """Number of ranks in one pipeline stage of one replica of the module: TP x CP."""
    replicas: int = Field(ge=1, le=MAX_DEVICES)
    """Data-parallel size of the module."""
    stages: int = Field(ge=1, le=MAX_DEVICES)
    """Pipeline-parallel size of the module."""
    together: int = Field(ge=1, le=MAX_DEVICES)
    """Number of the module's replicas that are dropped together after a failure, so that its
    expert-parallel groups stay complete."""


class WhyNot(Settings):
    """The reason why a job lacks each feature, or null if it has the feature."""

    hooks: Text | None = None
    snapshots: Text | None = None
    in_place: Text | None = None
    fewer_replicas: Text | None = None
    batch_tolerance: Text | None = None
    recomputation: Text | None = None
    skips: Text | None = None
    guests: Text | None = None
    other_degrees: Text | None = None
    fewer_stages: Text | None = None


def reason_in(settings: Mapping[str, Any], feature: str) -> str:
    """Return the reason for a feature of `WhyNot` in a job's unvalidated settings, or ""."""
    assert feature in WhyNot.model_fields
    return settings.get("megatron", {}).get("why_not", {}).get(feature) or ""


class MegatronConfig(Settings):
    """How a job is protected (docs/reduced-tp.md).

    You may set those up to `network_gbps`. `everstep megatron` derives the others from the script.
    """

    protection: Literal["auto", "restarts", "trusted"] = "auto"
    """How everstep chooses the level of protection (docs/forks.md). With `auto`, a sign of trouble
    or a failed check lowers the level, and with `trusted` it only causes a warning. With
    `restarts`, everstep neither reads nor hooks the script, and only restarts it."""
    resume_arguments: Text | None = None
    """Arguments that are appended to a command without hooks, so that it resumes
    (docs/launchers.md). `{newest:PATTERN:FILE}` stands for the checkpoint with the highest number
    that matches the glob PATTERN and contains FILE. With it, every start that finds a checkpoint
    gets the arguments. Without it, every start but the run's first does.

    The value is split as by a shell. A number after `step` or `iter` in a name counts first. FILE
    is a glob too, and may be several with colons between them. Leave it out only if checkpoints get
    their name once they are complete. If several match and none is complete, the command does not
    start. A restart that finds none warns, and runs the command unchanged."""
    recovery: Literal["auto", "restart"] = "auto"
    """What happens to healthy ranks in a recovery (docs/recovery.md). With `auto`, they keep their
    processes, compiled kernels and intact communicators where they can, and spares warm up. With
    `restart`, every rank gets a new process."""
    warm_up: Literal["model", "imports", "script"] = "model"
    """How a process warms up before it joins the job (docs/recovery.md). With `model`, it builds
    the job's model from Megatron's flags and runs one iteration, without any of your code. With
    `imports`, it only loads the script's libraries. With `script`, it runs your script for one
    iteration, and so do the ranks when a job starts, so that pipeline stages compile side by side.
    That is for scripts that write and send nothing through native code while EVERSTEP_WARM_UP is
    1."""
    snapshots: bool = True
    """Copy the training state to host memory between steps. Without these snapshots, a recovery
    loads Megatron's newest checkpoint, and a planned restart saves a checkpoint first.

    A planned restart waits up to 8 minutes for that checkpoint. Raise
    health.collective_timeout_seconds if a save takes longer."""
    stateless_saves: bool = False
    """Declare that a resume needs nothing of what your script adds to saving and loading, such as
    an upload or an export (docs/forks.md). Its wrappers, callbacks and files then do not cost the
    job its snapshots or an early save. All other checks stay on."""
    max_snapshot_overhead: Annotated[float, Field(gt=0, lt=1)] | Literal["auto"] | None = "auto"
    """How often the ranks take a snapshot. A failure repeats the steps since the last one. `auto`
    picks the interval that loses the least time, from the measured cost of a snapshot and the
    failure rate. It risks at most two minutes of work, or ten if two would cost over 0.2%. A number
    is the largest fraction that snapshots may add to the step time, such as 0.01 for 1%, however
    much work that risks. Both take one at least every 100 steps. If null, every step gets one.
    The steps in between get local copies if one costs under 0.1% (docs/recovery.md)."""
    damaged_replicas: Literal["auto", "guest", "drop"] = "auto"
    """What happens to a replica that lost a GPU when there is no spare. With `guest`, it keeps
    running on its remaining GPUs, as a guest replica without optimizer state, whenever it can
    (docs/reduced-tp.md). With `drop`, the whole replica is dropped. `auto` picks the choice that is
    estimated to be faster, but drops the replica if dropout would blind the recovery's check.

    When GPUs return, `auto` restarts the ranks to use them in two cases: the job then needs no
    guest replica and is no slower, or it gains more than cluster.least_gain times one replica's
    throughput. `guest` restarts the ranks whenever more GPUs can work."""
    network_gbps: float = Field(default=400.0, ge=0.001, le=1e12)
    """Bandwidth between two GPUs of different nodes, in Gbit/s. everstep uses it to estimate how
    long a guest (a replica at reduced TP) takes to receive weights, send gradients and dispatch
    tokens to experts."""
    facts_from: Literal["read", "ranks", "earlier_ranks"] = "read"
    """Where the settings that follow from the script come from: a read of it, the ranks that have
    just had the job launched again, or those of an earlier start (docs/torchrun.md)."""
    bridge: bool = False
    """Whether the script calls Megatron Bridge instead of Megatron-LM."""
    context: int = Field(default=1, ge=1, le=MAX_DEVICES)
    """The script's `--context-parallel-size`."""
    expert_sizes: tuple[Annotated[int, Field(ge=1, le=MAX_DEVICES)], ...] = ()
    """The expert-parallel size and the experts' TP size, if the model has experts."""
    replicas_together: int = Field(default=1, ge=1, le=MAX_DEVICES)
    """Number of replicas that are dropped together after a failure, to keep the job's
    context-parallel groups, expert-parallel groups and optimizer instances complete. `everstep
    megatron` derives it from the script's flags."""
    adjacent_replicas: int = Field(default=0, ge=0, le=MAX_DEVICES)
    """With `--use-tp-pp-dp-mapping`, the number of replicas in each block of consecutive ranks.
    Within a block, the ranks are ordered by pipeline stage. 0 means that all replicas form one
    block."""
    neighbors: int = Field(default=0, ge=0, le=MAX_DEVICES)
    """Number of consecutive ranks that DeepEP, HybridEP or Userbuffers take for NVLink neighbors,
    or 0 if the script uses none of them. These ranks stay in one NVLink domain, even with
    cluster.tensor_across_nodes. At the level `restarts`, you may set it yourself."""
    neighbors_share_host: bool = False
    """Whether the ranks of megatron.neighbors must even be on one node, as with DeepEP."""
    virtual_stages: int = Field(default=1, ge=1, le=LARGEST)
    """Number of virtual pipeline stages on each rank, from the script's flags."""
    microbatch_group: int = Field(default=0, ge=0, le=LARGEST)
    """Number of consecutive microbatches that a virtual pipeline stage runs, from the script's
    flags. It is 0 without virtual stages."""
    modules: tuple[ModuleConfig, ...] = Field(default=(), max_length=100)
    """Modules of a multimodal (MIMO) model that have their own GPUs, in rank order. In all other
    settings, each GPU of such a job counts as one replica (docs/workloads.md)."""
    why_not: WhyNot = Field(default=WhyNot())
    """A map from each feature that the job lacks to the reason. Without `hooks`, everstep cannot
    follow the script's steps, so the command runs untouched and is restarted after a failure.

    The other features are in-memory `snapshots`, recovery `in_place`, running on `fewer_replicas`,
    a `batch_tolerance`, added `recomputation`, `skips` of iterations, and `guests` (replicas at
    reduced TP). Guests may also lack `other_degrees` than megatron.guests.degrees, or
    `fewer_stages` than the job has."""
    error_with_hooks: Text | None = None
    """Error that kept coming back, and for which this launch runs without hooks, or null."""
    deterministic: bool = False
    """Whether the script runs with `--deterministic-mode`. Such a job waits for a killed rank's
    successor, because fewer replicas would change the last bits."""
    cuda_graphs: CudaGraphs | None = None
    """Kind of the script's CUDA graphs, which decides whether a shrunken job keeps them, or null
    if it has none. `everstep megatron` derives it from the script's flags."""
    skips_count_from: int = Field(default=1, ge=0, le=1)
    """Number of the first iteration in `--iterations-to-skip`. It is 0 up to Megatron 0.16."""
    sign_of_trouble: Text | None = None
    """Reason to suspect that the script's checkpoints keep state that a snapshot would lack. The
    ranks check it again, and take no snapshots while it holds, unless megatron.protection is
    `trusted`."""
    state_bytes: int = Field(default=0, ge=0, le=10**16, json_schema_extra={"unit": "bytes"})
    """Low estimate of the size of an in-memory snapshot in bytes, summed over all ranks. everstep
    uses it to check host memory before a job without `--save` starts. 0 skips that check, but the
    ranks still check the exact size before the first step."""
    guests: GuestsConfig = Field(default_factory=GuestsConfig)
    """Whether a replica that lost a GPU can keep running on its other GPUs, as a guest replica, and
    the model sizes from which its speed and memory are estimated."""
    load: LoadConfig = Field(default_factory=LoadConfig)
    """The script's flags that decide from which checkpoint and iteration a new run starts."""
    plain_save: Text | None = None
    """The `--save` of a command without hooks, if a read or the ranks have seen it."""
    resumes_by_itself: bool = False
    """Whether that command was seen to load the newest checkpoint there. If not, it is checked
    before any start that could overwrite one (docs/launchers.md)."""

    @property
    def why_no_hooks(self) -> str | None:
        """The reason why the job is only restarted, or None if everstep follows its steps."""
        return self.why_not.hooks

    @property
    def without_snapshots(self) -> str:
        """The reason why the job takes no in-memory snapshots, or "" if it takes them.

        The text is worded as part of a sentence.
        """
        sign = None if self.is_trusted or self.stateless_saves else self.sign_of_trouble
        return self.never_snapshots or sign or ""

    @property
    def never_snapshots(self) -> str:
        """The same, but only if nothing that the ranks observe could change it."""
        if not (self.snapshots or self.why_not.hooks):
            return "megatron.snapshots is false"
        return self.why_not.hooks or self.why_not.snapshots or ""

    @property
    def why_new_processes(self) -> str:
        """The reason why no rank keeps its process through a recovery, as a clause, or ""."""
        if self.recovery == "restart":
            return "megatron.recovery is restart"
        return self.why_not.hooks or self.why_not.in_place or ""

    @property
    def may_stay(self) -> bool:
        """Whether healthy ranks may keep their processes through a recovery."""
        return not self.why_new_processes

    @property
    def is_trusted(self) -> bool:
        """Whether signs of trouble and failed checks only cause warnings."""
        return self.protection == "trusted"
