"""The configuration of a run: its sections and their settings.

Theory of operation. `trainer.config.file` reads a YAML file and validates it into a frozen
`RunConfig`. Model settings have the names of Megatron's `TransformerConfig`, so a Megatron user
knows them already; the sections cluster, parallel, health and store are those of `elastic.config`.
`trainer.config.checks` holds them against each other. No part of the runtime checks them again: a
`RunConfig` is consistent.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal, Self

from pydantic import AfterValidator, Field, PlainSerializer, model_validator

from everstep.elastic.config.base import Bytes, Settings, Text
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.cluster import (
    ClusterConfig,
    ParallelConfig,
)
from everstep.elastic.config.faults import FaultsConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.config.numerics import RerunConfig, SdcConfig, SpikeConfig
from everstep.elastic.config.slurm import SlurmConfig
from everstep.elastic.config.store import StoreConfig
from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.config.model import ModelConfig
from everstep.trainer.config.script import ScriptConfig

MOST_STEPS: Final = 10**9
MOST_SAMPLES: Final = 10**6
"""Largest batch."""

USUALLY_UNDECAYED: Final = ("*norm*", "*bias")
"""Parameters that have no weight decay unless a configuration says so; a model may have none."""

DecayStyle = Literal["constant", "linear", "cosine", "inverse-square-root", "WSD"]
EndStyle = Literal["linear", "cosine", "exponential", "minus_sqrt"]


def _plain(steps: float) -> Any:
    """A length of the schedule may end within a step, as Megatron counts it in samples. Whole ones
    are shown and stored as integers."""
    return steps if steps % 1 else int(steps)


Steps = Annotated[
    float, Field(gt=0, le=MOST_STEPS), AfterValidator(_plain), PlainSerializer(_plain)
]
WarmupSteps = Annotated[
    float, Field(ge=0, le=MOST_STEPS), AfterValidator(_plain), PlainSerializer(_plain)
]

SCHEDULE_SETTINGS: Final = (
    *("learning_rate", "min_learning_rate", "warmup_steps", "decay_steps"),
    *("lr_decay_style", "lr_wsd_decay_steps", "lr_wsd_decay_style"),
)
"""The settings of the learning-rate schedule, which both `train` and a stage have."""


class BlendPart(Settings):
    """One data set of a blend."""

    path: Text
    """PREFIX of PREFIX.bin and PREFIX.idx."""
    weight: float = Field(gt=0, le=1e15)
    """Its part of all samples, relative to the other weights."""


class DataConfig(Settings):
    """What the job trains on."""

    kind: Literal["builtin_text", "text", "mock", "megatron", "script"] = "builtin_text"
    """builtin_text: Python's own sources; text: your files; mock: random bytes; megatron: tokenised
    documents, as `everstep data build` makes them; script: those of script.path. Left out: megatron
    for a blend, and text for a path."""
    path: Text | None = None
    """For text: a file, directory or glob. For megatron: PREFIX of PREFIX.bin and PREFIX.idx."""
    verbatim: bool = False
    """Take the very bytes of text files, whatever they are: JSON, tables, packed files and
    byte-order marks too."""
    blend: tuple[BlendPart, ...] = ()
    """Several data sets of kind megatron, in the place of data.path."""
    split: Annotated[
        str,
        Field(
            pattern=r"^\d+(\.\d+)?(,\d+(\.\d+)?){0,2}$",
            json_schema_extra={"patternErrorMessage": "up to three numbers, such as 969,30,1"},
        ),
    ] = "1,0,0"
    """Of the documents of kind megatron, the parts for training, validation and test."""
    valid: Text | None = None
    """Validation data of the same kind, as data.path names them; null: the second part of
    data.split."""
    cache: Text | None = None
    """Folder for the order of the documents of kind megatron, 16 bytes a document and epoch, which
    all processes of a node then share; null: in the memory of each."""
    leave_out: tuple[Annotated[int, Field(ge=0, le=MOST_STEPS)], ...] = ()
    """Steps of the data that did harm, counted from 0 in the order of the data: each step takes the
    next one that is not left out. A rollback adds to them."""

    @model_validator(mode="after")
    def _path_means_text(self) -> Self:
        if self.blend:
            self._follow(kind="megatron")
        elif self.path is not None:
            self._follow(kind="text")
        return self

    @property
    def weighted_paths(self) -> dict[str, float]:
        """Each data set of kind megatron with its weight."""
        if self.kind != "megatron":
            return {}
        if self.path is not None:
            return {self.path: 1.0}
        return {part.path: part.weight for part in self.blend}


class RampPart(Settings):
    """Some steps with a smaller batch."""

    samples: int = Field(ge=1, le=MOST_SAMPLES)
    """Those of each step."""
    steps: int = Field(ge=1, le=MOST_STEPS)
    """How many steps take so many."""


class ParameterGroup(Settings):
    """Parameters with learning rates of their own, on the same schedule."""

    parameters: tuple[Text, ...]
    """Their names in a checkpoint, where * stands for any text."""
    learning_rate: float = Field(ge=0)
    """At the peak."""
    min_learning_rate: float = Field(ge=0)
    """At the end."""


class StageConfig(Settings):
    """A later stage of training. What it leaves out stays as in the stage before it."""

    from_step: int | None = Field(default=None, ge=1, le=MOST_STEPS)
    """The first step of the stage, counted from 0."""
    from_tokens: int | None = Field(default=None, ge=1, le=10**18)
    """In the place of from_step: the stage begins once the run has trained on so many tokens."""
    path: Text | None = None
    """The stage's data, as data.path names them."""
    blend: tuple[BlendPart, ...] = ()
    """The stage's data sets. One that an earlier stage has used continues where that left it."""
    seq_length: int | None = Field(default=None, ge=1, le=100_000_000)
    """Tokens of one sample."""
    global_batch_size: int | None = Field(default=None, ge=1, le=MOST_SAMPLES)
    """Samples of one step. It ends train.batch_ramp."""
    rotary_base: int | None = Field(default=None, ge=1, le=10**12)
    """Base of the rotary position embedding (rope_theta)."""
    learning_rate: float | None = Field(default=None, gt=0)
    """Peak learning rate. A stage with any setting of the schedule begins a new schedule, whose
    peak is by default the rate of the step before it."""
    min_learning_rate: float | None = Field(default=None, ge=0)
    """Learning rate at the end of the stage's schedule; null: a tenth of its peak."""
    warmup_steps: WarmupSteps | None = None
    """Steps of linear warm-up from 0; null: none."""
    decay_steps: Steps | None = None
    """Steps of the stage's schedule; null: until the next stage with a schedule, or train.steps."""
    lr_decay_style: DecayStyle | None = None
    """How the learning rate falls, as train.lr_decay_style."""
    lr_wsd_decay_steps: Steps | None = None
    """Last steps of a schedule of style WSD, in which the rate falls; null: a tenth of it."""
    lr_wsd_decay_style: EndStyle | None = None
    """How it falls in these."""
    schedule_from_step: int | None = Field(default=None, ge=0, le=MOST_STEPS)
    """Continue the schedule before, counted from this step, with only the named settings changed.
    0 with a lower learning_rate lowers the run's own curve. null: a new schedule begins."""

    @property
    def schedule_settings(self) -> dict[str, Any]:
        """The settings of the learning-rate schedule that the stage names."""
        return self.model_dump(include={*SCHEDULE_SETTINGS}, exclude_none=True)

    @property
    def names_schedule(self) -> bool:
        """Whether the stage changes the learning-rate schedule."""
        return bool(self.schedule_settings) or self.schedule_from_step is not None


class TrainConfig(Settings):
    """Steps, batch and optimizer."""

    steps: int = Field(ge=1, le=MOST_STEPS)
    """Optimizer steps of the whole run, counted from 0."""
    global_batch_size: int = Field(ge=1, le=MOST_SAMPLES)
    """Samples of one step, over all replicas."""
    batch_ramp: tuple[RampPart, ...] = ()
    """Smaller batches that the run begins with, one after the other."""
    batch_tolerance: float = Field(default=0.0, ge=0, le=0.5)
    """Share of its samples that a step may leave to the next one, where the job lacks devices and
    is faster so. None is skipped, and the learning rate counts samples. 0: batches are exact."""
    micro_batch_size: int = Field(ge=1, le=MOST_SAMPLES)
    """Samples of one forward pass in a replica; its last one may have fewer."""
    fixed_microbatches: bool | None = None
    """Keep the samples of each microbatch together, whatever fails, and compute aux_loss and the
    multi-token loss for each microbatch, as Megatron does. false: replicas share a batch sample by
    sample, and aux_loss uses the expert load of the previous step. null: true with aux_loss, and
    with a script's multi-token loss."""
    split_batch_by: Literal["degree", "speed", "equal"] = "degree"
    """What the samples of a replica follow: degree: its most loaded slot's share of the model;
    speed: its seconds per sample, as measured, so a slow device gets less; equal: nothing."""
    seq_length: int = Field(ge=1, le=100_000_000)
    """Tokens of one sample."""
    document_masking: bool = False
    """Keep attention within each document of a sample, and count positions from its start. The
    first token of a document then has no loss."""
    stages: tuple[StageConfig, ...] = Field(default=(), max_length=1000)
    """Later stages of the run, in their order, each with its own data, sequence length, batch size,
    rotary base or learning-rate schedule. The step count and the optimizer's state continue."""
    valid_every: int | None = Field(default=None, ge=1, le=MOST_STEPS)
    """Steps between measurements of the loss on validation data, in the first and the last step
    too: with the weights that the step begins with. null: none."""
    valid_samples: int = Field(default=64, ge=1, le=MOST_SAMPLES)
    """Samples of the validation data, the same each time."""
    # Unbounded, as it depends on the model which rate is too high: training finds out.
    learning_rate: float = Field(default=1e-3, gt=0)
    """Peak learning rate of Adam."""
    min_learning_rate: float | None = Field(default=None, ge=0)
    """Learning rate at the end of its schedule; null: a tenth of learning_rate."""
    warmup_steps: WarmupSteps = 10
    """Steps of linear warm-up to the peak."""
    decay_steps: Steps | None = None
    """Steps of the schedule of the learning rate, warm-up included; later ones have its last rate.
    null: train.steps."""
    lr_decay_style: DecayStyle = "cosine"
    """How the learning rate falls behind the warm-up; WSD: it stays at its peak until
    lr_wsd_decay_steps before the end."""
    lr_wsd_decay_steps: Steps | None = None
    """Last steps of a schedule of style WSD, in which the rate falls; null: a tenth of it."""
    lr_wsd_decay_style: EndStyle = "exponential"
    """How it falls in these."""
    schedule_by_samples: bool = False
    """Count the schedule as Megatron-LM does: by the samples before a step, in full batches. A
    warm-up then begins with a rate of 0."""
    schedule_follows_ramp: bool = False
    """With schedule_by_samples, the lengths of the schedule count the smaller steps of batch_ramp
    as steps, as Megatron-LM does with --train-iters. false: they count full batches."""
    revision: int = Field(default=2, ge=1, le=2)
    """Revision of everstep's mathematics; a run that has begun keeps its own. docs/loops.md
    lists how they differ."""
    parameter_groups: tuple[ParameterGroup, ...] = ()
    """Other learning rates for some parameters; the first group that names one counts."""
    weight_decay: float = Field(default=0.0, ge=0, le=1000)
    """Decoupled weight decay of AdamW."""
    no_weight_decay: tuple[Text, ...] = USUALLY_UNDECAYED
    """Parameters without weight decay, by their names in a checkpoint, where * stands for any text.
    To leave out others as well: ["*norm*", "*bias", "*embedding*"]."""
    freeze: tuple[Text, ...] = ()
    """Parameters that are not trained, named as in no_weight_decay: ["embedding.*",
    "decoder.layers.[0-3].*"]. They have no gradients and no Adam moments."""
    adam_beta1: float = Field(default=0.9, ge=0, lt=1)
    """Decay of Adam's mean."""
    adam_beta2: float = Field(default=0.95, ge=0, lt=1)
    """Decay of Adam's variance."""
    adam_epsilon: float = Field(default=1e-8, gt=0, le=1)
    """Added to Adam's denominator."""
    clip_grad: float = Field(default=1.0, ge=0, le=1e9)
    """Largest global gradient norm; 0: never clip."""
    max_skipped_updates: int = Field(default=20, ge=1, le=MOST_STEPS)
    """Steps in a row whose updates may be skipped, because loss or gradients are not finite, before
    the job halts."""
    seed: int = Field(default=1234, ge=0, lt=2**63)
    """Seed of initial weights and sample order."""
    dtype: Literal["float64", "float32", "bfloat16", "float16"] = "float32"
    """Type of parameters and activations; the optimizer has at least float32."""
    initial_loss_scale: float = Field(default=65536.0, ge=1, le=2**32)
    """With float16, the first factor of the loss, which keeps small gradients from being zero."""
    min_loss_scale: float = Field(default=1.0, ge=1e-9, le=2**32)
    """The least that it falls to."""
    loss_scale_window: int = Field(default=1000, ge=1, le=MOST_STEPS)
    """Steps in a row without an overflow after which it doubles."""
    hysteresis: int = Field(default=2, ge=1, le=MOST_STEPS)
    """Overflows after which it is halved."""
    shard_optimizer: bool = False
    """Divide the optimizer's state among the replicas (ZeRO-1), which each hold some parts of
    it."""
    optimizer_mirrors: int = Field(default=1, ge=0, le=2)
    """Further replicas that hold each part, and apply the same updates: as many may be lost at once
    without going back to a checkpoint. So many slots also mirror each expert, where one team owns
    the only copy."""
    gradient_bucket_bytes: Bytes = 4 * 1024 * 1024
    """Bytes of gradients that a slot reduces at a time while backward goes on."""
    reshard_chunk_bytes: Bytes = 16 * 1024 * 1024
    """Bytes of a message of shards; a change of layout needs memory for a few."""
    tensorboard: bool = False
    """Write loss, speed and saves for TensorBoard, to the folder tensorboard of the run."""
    wandb: bool = False
    """Send the same to Weights & Biases, as its variables WANDB_* say."""
    weights_digest_every: int = Field(default=100, ge=0, le=MOST_STEPS)
    """Steps between digests of the logical weights. The last step has one too. 0: never."""

    @property
    def last_learning_rate(self) -> float:
        """Learning rate at the end of its schedule, default resolved."""
        return self.learning_rate / 10 if self.min_learning_rate is None else self.min_learning_rate

    @property
    def schedule_steps(self) -> float:
        """Steps of the schedule of the learning rate, default resolved."""
        return self.decay_steps or self.steps

    @property
    def optimizer_copies(self) -> int:
        """How many replicas hold each part of the optimizer's state; 0: there are no parts."""
        return 1 + self.optimizer_mirrors if self.shard_optimizer else 0

    @property
    def wsd_steps(self) -> float:
        """Steps of the end of a WSD schedule, default resolved."""
        return self.lr_wsd_decay_steps or max(1, int(self.schedule_steps) // 10)


class RunConfig(Settings):
    """Everything that one run needs to know; consistent once it exists."""

    job: str = Field(
        default="everstep",
        max_length=63,
        pattern=r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
        json_schema_extra={
            "patternErrorMessage": "up to 63 lower-case letters, digits and dashes between them"
        },
    )
    """Name of the job: lower-case letters, digits and dashes; prefixes store keys."""
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    """The machines that the job runs on."""
    parallel: ParallelConfig = Field(default_factory=ParallelConfig)
    """The shape of the job at full strength."""
    script: ScriptConfig = Field(default_factory=ScriptConfig)
    """A program that gives model, data and loss."""
    megatron: MegatronConfig = Field(default_factory=MegatronConfig)
    """A job on Megatron's own loop."""
    model: ModelConfig
    """The model."""
    data: DataConfig = Field(default_factory=DataConfig)
    """The training data."""
    train: TrainConfig
    """Steps, batch and optimizer."""
    checkpoint: CheckpointConfig = Field(default_factory=CheckpointConfig)
    """Saved state."""
    rerun: RerunConfig = Field(default_factory=RerunConfig)
    """What is done about a step with a wrong loss or gradient."""
    spike: SpikeConfig = Field(default_factory=SpikeConfig)
    """Which finite numbers are wrong."""
    sdc: SdcConfig = Field(default_factory=SdcConfig)
    """Silent corruption of data."""
    health: HealthConfig = Field(default_factory=HealthConfig)
    """When something counts as failed."""
    store: StoreConfig = Field(default_factory=StoreConfig)
    """Where coordination state is kept."""
    metrics: MetricsConfig = Field(default_factory=MetricsConfig)
    """Figures for Prometheus."""
    kubernetes: KubernetesConfig = Field(default_factory=KubernetesConfig)
    """What the job hears of its Kubernetes nodes."""
    slurm: SlurmConfig = Field(default_factory=SlurmConfig)
    """What the job hears of Slurm, and tells it."""
    faults: FaultsConfig = Field(default_factory=FaultsConfig)
    """Failures on purpose."""

    @property
    def on_megatron_loop(self) -> bool:
        """Whether the job runs Megatron's own training loop, and not everstep's."""
        return self.script.loop == "megatron"

    @property
    def vocabulary(self) -> int:
        """Rows of the embedding: the token ids, and padding."""
        multiple = (self.model.make_vocab_size_divisible_by or 0) * self.parallel.tensor or 1
        padded = -(-self.model.vocab_size // multiple) * multiple
        return max(padded, self.model.padded_vocab_size or 0)

    @property
    def softmax_rows(self) -> int:
        """The rows of the `vocabulary` that get probability. Revision 1 included the padding."""
        return self.vocabulary if self.train.revision == 1 else self.model.vocab_size

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        # Imported here, as the checks need the sections of this file.
        from everstep.trainer.config.checks import problems_of

        self._fill_cluster()
        if not self.on_megatron_loop:
            self._fill_sdc()
        if problems := problems_of(self):
            raise ValueError("\n".join(problems))
        return self

    def _fill_cluster(self) -> None:
        """Derive the devices of a node from the job's shape, or the replicas from the devices,
        where the one is left out and the other is given."""
        cluster, parallel = self.cluster, self.parallel
        slots = parallel.tensor * parallel.pipeline
        if "devices_per_node" not in cluster.model_fields_set:
            each, rest = divmod(parallel.devices + cluster.spare_devices, cluster.nodes)
            if not rest:
                cluster = cluster.model_copy(update={"devices_per_node": each})
        elif "replicas" not in parallel.model_fields_set:
            replicas, rest = divmod(cluster.devices - cluster.spare_devices, slots)
            if replicas > 0 and not rest:
                parallel = parallel.model_copy(update={"replicas": replicas})
        self.__dict__.update(cluster=cluster, parallel=parallel)

    def _fill_sdc(self) -> None:
        """Compare no state by default where there is but one replica, and go on after a tie where
        there are no checkpoints to go back to."""
        update: dict[str, Any] = {}
        if self.parallel.replicas == 1:
            update["every_steps"] = None
        if not self.checkpoint.is_on:
            update["on_tie"] = "continue"
        left_out = {name: update[name] for name in update.keys() - self.sdc.model_fields_set}
        self.__dict__["sdc"] = self.sdc.model_copy(update=left_out)
