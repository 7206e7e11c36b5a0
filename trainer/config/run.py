"""The configuration of a run, and its `data` and `train` sections.

`trainer.config.file` reads a YAML file and validates it into a frozen `RunConfig`. The sections
that the runtime reads, such as cluster, parallel, health and store, are defined in
`elastic.config`. `trainer.config.checks` checks the settings against each other. Nothing checks
them again later, because a `RunConfig` is always consistent.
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

MAX_STEPS: Final = 10**9
MAX_SAMPLES: Final = 10**6
"""The largest allowed batch size."""

USUALLY_UNDECAYED: Final = ("*norm*", "*bias")
"""The patterns of parameters that have no weight decay by default. They need not match any."""

DecayStyle = Literal["constant", "linear", "cosine", "inverse-square-root", "WSD"]
EndStyle = Literal["linear", "cosine", "exponential", "minus_sqrt"]


def _plain(steps: float) -> Any:
    """Return the length of a learning-rate schedule as an integer if it is a whole number of steps.

    The result is for display and storage. A length may be fractional, because Megatron counts it in
    samples.
    """
    return steps if steps % 1 else int(steps)


Steps = Annotated[float, Field(gt=0, le=MAX_STEPS), AfterValidator(_plain), PlainSerializer(_plain)]
WarmupSteps = Annotated[
    float, Field(ge=0, le=MAX_STEPS), AfterValidator(_plain), PlainSerializer(_plain)
]

SCHEDULE_SETTINGS: Final = (
    *("learning_rate", "min_learning_rate", "warmup_steps", "decay_steps"),
    *("lr_decay_style", "lr_wsd_decay_steps", "lr_wsd_decay_style"),
)
"""The settings of the learning-rate schedule, which both `train` and a training stage have."""


class BlendPart(Settings):
    """One data set of a blend."""

    path: Text
    """The PREFIX of the data set's files PREFIX.bin and PREFIX.idx."""
    weight: float = Field(gt=0, le=1e15)
    """The data set's share of all samples, relative to the other weights."""


class DataConfig(Settings):
    """The training and validation data."""

    kind: Literal["builtin_text", "text", "mock", "megatron", "script"] = "builtin_text"
    """Kind of training data. `megatron` reads tokenized .bin/.idx files, such as `everstep data
    build` writes. `text` reads your text files as bytes, `builtin_text` reads the sources of
    Python's standard library, and `mock` generates random bytes. `script` uses the data set of
    script.path. The default is `megatron` if data.blend is set, and `text` if data.path is set.

    With `text`, every worker holds the files in memory. Compressed files are decompressed, and a
    file with a byte-order mark is converted to UTF-8. JSON, tables, archives and token files are
    rejected unless data.verbatim is set."""
    path: Text | None = None
    """Path of the training data. For `data.kind: text`, it is a file, directory or glob. For
    `megatron`, it is the PREFIX of PREFIX.bin and PREFIX.idx."""
    verbatim: bool = False
    """With `data.kind: text`, train on the raw bytes of the files, even if they are JSON, tables or
    compressed, or have a byte-order mark."""
    blend: tuple[BlendPart, ...] = ()
    """Several weighted data sets of kind `megatron`, instead of data.path. The number of samples
    taken from each data set stays within one sample of its weighted share. Weights count samples,
    and are rounded to multiples of 1/65,536 unless they are simpler fractions."""
    split: Annotated[
        str,
        Field(
            pattern=r"^\d+(\.\d+)?(,\d+(\.\d+)?){0,2}$",
            json_schema_extra={"patternErrorMessage": "up to three numbers, such as 969,30,1"},
        ),
    ] = "1,0,0"
    """Proportions of the documents for training, validation and test, as in Megatron's `--split`.
    It applies to data of kind `megatron`."""
    valid: Text | None = None
    """Path of the validation data, of the same kind and form as data.path. If null, validation uses
    the second part of data.split. With `data.kind: text`, validation requires this setting."""
    cache: Text | None = None
    """Directory in which the shuffled document order is cached for `data.kind: megatron`, so that
    all processes of a node share one copy. The order takes 16 bytes per document and epoch. If
    null, each process keeps the order in its own memory. Chat data does not use the cache, and
    takes 12 bytes per conversation in each worker."""
    leave_out: tuple[Annotated[int, Field(ge=0, le=MAX_STEPS)], ...] = ()
    """Global batches to skip, such as those that caused a loss spike. They are numbered from 0 in
    the order of the data. A rollback can skip more batches, in addition to these.

    A skipped batch uses up its iteration, as with `--iterations-to-skip`, so batch N is iteration N
    + 1 of Megatron's log.

    On the frozen loop, each step instead takes the next batch that is not skipped."""

    @model_validator(mode="after")
    def _path_means_text(self) -> Self:
        if self.blend:
            self._follow(kind="megatron")
        elif self.path is not None:
            self._follow(kind="text")
        return self

    @property
    def weighted_paths(self) -> dict[str, float]:
        """The weight of each data set of kind `megatron`, by its path."""
        if self.kind != "megatron":
            return {}
        if self.path is not None:
            return {self.path: 1.0}
        return {part.path: part.weight for part in self.blend}


class RampPart(Settings):
    """One part of a batch size ramp: some steps with a smaller batch."""

    samples: int = Field(ge=1, le=MAX_SAMPLES)
    """Global batch size during this part of the batch size ramp-up."""
    steps: int = Field(ge=1, le=MAX_STEPS)
    """Number of steps in this part of the batch size ramp-up."""


class ParameterGroup(Settings):
    """A group of parameters with its own learning rates, on the job's schedule."""

    parameters: tuple[Text, ...]
    """Names of the group's parameters, as in a checkpoint. `*` matches any text."""
    learning_rate: float = Field(ge=0)
    """Peak learning rate of the group."""
    min_learning_rate: float = Field(ge=0)
    """Learning rate of the group at the end of the schedule."""


class StageConfig(Settings):
    """A later training stage. Omitted settings keep their values from the previous stage."""

    from_step: int | None = Field(default=None, ge=1, le=MAX_STEPS)
    """First step of the training stage, counted from 0."""
    from_tokens: int | None = Field(default=None, ge=1, le=10**18)
    """Begin the stage with the first step after this many tokens, instead of at `from_step`. Tokens
    are counted as samples times sequence length, including tokens without a loss."""
    path: Text | None = None
    """Path of the stage's data, in the form of data.path. The data must be of the same data.kind. A
    job that names the same data under two different paths is rejected."""
    blend: tuple[BlendPart, ...] = ()
    """Weighted data sets of the training stage. A data set that an earlier stage used continues
    where that stage stopped. With train.batch_tolerance, a new blend begins only after the samples
    that earlier steps deferred have been used."""
    seq_length: int | None = Field(default=None, ge=1, le=100_000_000)
    """Sequence length of the training stage, in tokens."""
    global_batch_size: int | None = Field(default=None, ge=1, le=MAX_SAMPLES)
    """Global batch size of the training stage. Setting it ends train.batch_ramp."""
    rotary_base: int | None = Field(default=None, ge=1, le=10**12)
    """RoPE base (`rope_theta`) of the stage. It is required if the stage's sequence length exceeds
    the `max_position_embeddings` of model.hf."""
    learning_rate: float | None = Field(default=None, gt=0)
    """Peak learning rate of the stage. A stage with any schedule setting begins a new schedule,
    whose peak defaults to the learning rate of the previous step."""
    min_learning_rate: float | None = Field(default=None, ge=0)
    """Learning rate at the end of the stage's schedule. If null, it is a tenth of the peak."""
    warmup_steps: WarmupSteps | None = None
    """Number of steps of linear warm-up from 0 at the start of the stage. If null, there is none.
    """
    decay_steps: Steps | None = None
    """Length of the stage's learning-rate schedule, in steps. If null, the schedule lasts until the
    next stage with a schedule of its own, or until train.steps."""
    lr_decay_style: DecayStyle | None = None
    """Shape of the stage's learning-rate decay, as in train.lr_decay_style."""
    lr_wsd_decay_steps: Steps | None = None
    """Number of steps in the final decay of a WSD schedule. If null, it is a tenth of the schedule.
    """
    lr_wsd_decay_style: EndStyle | None = None
    """Shape of the final decay of a WSD schedule."""
    schedule_from_step: int | None = Field(default=None, ge=0, le=MAX_STEPS)
    """Continue the previous stage's learning-rate schedule instead of beginning a new one, and
    count the schedule's steps from this step of the run. Only the schedule settings that this stage
    gives are changed. For example, 0 with a lower `learning_rate` scales down the run's original
    curve. If null, a stage with any schedule setting begins a new schedule."""

    @property
    def schedule_settings(self) -> dict[str, Any]:
        """The learning-rate schedule settings that this training stage sets explicitly."""
        return self.model_dump(include={*SCHEDULE_SETTINGS}, exclude_none=True)

    @property
    def names_schedule(self) -> bool:
        """Whether the stage changes the learning-rate schedule."""
        return bool(self.schedule_settings) or self.schedule_from_step is not None


class TrainConfig(Settings):
    """The steps, batch sizes, precision, optimizer and learning-rate schedule."""

    steps: int = Field(ge=1, le=MAX_STEPS)
    """Total number of optimizer steps of the run. Steps are counted from 0."""
    global_batch_size: int = Field(ge=1, le=MAX_SAMPLES)
    """Number of samples in one step, across all replicas."""
    batch_ramp: tuple[RampPart, ...] = ()
    """Batch size ramp-up: the smaller global batch sizes that the run begins with, in order."""
    batch_tolerance: float = Field(default=0.0, ge=0, le=0.5)
    """Fraction of a global batch that a step may defer to the next step, if the job has lost GPUs
    and runs faster that way. With 0, every batch has its exact size. You can change this setting at
    any restart.

    Samples keep their order, none is skipped or repeated, and the learning-rate schedule counts
    samples. No samples are deferred during a batch ramp. With a value above 0, steps.jsonl gets the
    field `first_sample`.

    A step defers whole microbatches, and other steps are up to this fraction larger to catch up.
    `everstep update` can change this setting. Some flags rule it out (megatron.why_exact_batch).

    On the frozen loop, a job does not catch up, so it can end this fraction short of its samples
    and of its schedule.

    A job that lost GPUs during the ramp begins to defer once the batch has been rebalanced from
    measured step times. A rollback that skips data skips whole steps, so it may skip up to one
    extra batch. Plans also get `first_sample`, and checkpoints `next_sample`."""
    micro_batch_size: int = Field(ge=1, le=MAX_SAMPLES)
    """Number of samples in one forward pass of a replica. A replica's last microbatch may be
    smaller."""
    fixed_microbatches: bool | None = None
    """Keep the samples of each microbatch together after any failure, and compute `aux_loss` and
    the multi-token prediction loss per microbatch, as Megatron does. With false, a batch is split
    across replicas sample by sample, and `aux_loss` uses the expert load of the previous step. If
    null, the setting is true for a model that uses `aux_loss`, and for a script with a multi-token
    prediction loss."""
    split_batch_by: Literal["degree", "speed", "equal"] = "degree"
    """How the global batch is split across replicas. `degree` gives fewer samples to a reduced-TP
    replica, according to the share of the model on its busiest GPU. `speed` uses each replica's
    measured time per sample, so a replica with a slow GPU gets fewer samples too. `equal` splits
    the batch evenly."""
    seq_length: int = Field(ge=1, le=100_000_000)
    """Sequence length: the number of tokens in one sample."""
    document_masking: bool = False
    """Restrict attention to each document of a packed sample, and restart positions at each
    document. The first token of a document then has no loss.

    A packed sequence then has the same losses and gradients as its documents taken one by one. The
    loss is the mean over the remaining labels of the global batch, and `tokens` in steps.jsonl
    counts those labels. A document that is cut by the end of a sample counts as two. Multi-token
    prediction stops at the end of a document. A router's auxiliary losses and expert bias count
    only positions that have a loss, and `seq_aux_loss` balances each packed sequence.

    megatron-core's own (`local`) layers and context parallelism call attention once per document,
    so very short documents are slow, and CP ranks can get unequal work. `apply_rope_fusion` is
    skipped with latent attention and for microbatches of several samples."""
    stages: tuple[StageConfig, ...] = Field(default=(), max_length=1000)
    """Later training stages, in order, each with its own data, sequence length, batch size, rotary
    base or learning-rate schedule (docs/own-loop/stages.md). The step count and the optimizer state
    carry over. The job's own settings are stage 0, and the entries of this list are stages 1, 2 and
    so on."""
    valid_every: int | None = Field(default=None, ge=1, le=MAX_STEPS)
    """Number of steps between evaluations of the validation loss. The first and the last step are
    evaluated too. An evaluation uses the weights from the start of its step. If null, there is no
    validation."""
    valid_samples: int = Field(default=64, ge=1, le=MAX_SAMPLES)
    """Number of validation samples in each evaluation. Every evaluation uses the same samples."""
    # There is no upper bound, because it depends on the model which learning rate is too high.
    learning_rate: float = Field(default=1e-3, gt=0)
    """Peak learning rate of Adam."""
    min_learning_rate: float | None = Field(default=None, ge=0)
    """Learning rate at the end of the schedule. If null, it is a tenth of train.learning_rate."""
    warmup_steps: WarmupSteps = 10
    """Number of steps of linear warm-up to the peak learning rate."""
    decay_steps: Steps | None = None
    """Length of the learning-rate schedule in steps, including the warm-up. Later steps keep the
    final learning rate. If null, it is train.steps."""
    lr_decay_style: DecayStyle = "cosine"
    """Shape of the learning-rate decay after the warm-up. `WSD` keeps the peak until the last
    train.lr_wsd_decay_steps of the schedule."""
    lr_wsd_decay_steps: Steps | None = None
    """Number of steps in the final decay of a WSD schedule. If null, it is a tenth of the schedule.
    """
    lr_wsd_decay_style: EndStyle = "exponential"
    """Shape of the final decay of a WSD schedule."""
    schedule_by_samples: bool = False
    """Advance the learning-rate schedule as Megatron-LM does. The position in the schedule is the
    number of samples consumed before a step, divided by train.global_batch_size. A warm-up then
    begins with a learning rate of 0."""
    schedule_follows_ramp: bool = False
    """With train.schedule_by_samples, whether schedule lengths such as train.warmup_steps count
    each smaller batch of train.batch_ramp as one step, as Megatron-LM does with `--train-iters`.
    With false, these lengths count batches of train.global_batch_size."""
    revision: int = Field(default=2, ge=1, le=2)
    """Revision of everstep's training numerics. A resumed run keeps the revision that it began
    with. docs/own-loop/index.md lists the differences."""
    parameter_groups: tuple[ParameterGroup, ...] = ()
    """Groups of parameters with their own learning rates. A parameter belongs to the first group
    that matches it. In every training stage, the groups keep their ratio to the job's learning
    rate."""
    weight_decay: float = Field(default=0.0, ge=0, le=1000)
    """Decoupled weight decay of AdamW."""
    no_weight_decay: tuple[Text, ...] = USUALLY_UNDECAYED
    """Parameters without weight decay, by their names in a checkpoint. `*` matches any text. For
    example, `["*norm*", "*bias", "*embedding*"]` exempts the embeddings too."""
    freeze: tuple[Text, ...] = ()
    """Parameters to freeze, as patterns such as `["embedding.*", "decoder.layers.[0-3].*"]`.
    `everstep model check` lists the names. A pattern that matches nothing is rejected, and so is
    freezing everything. `embedding.*` also freezes a tied output layer, and a frozen router keeps
    its expert bias.

    A frozen parameter has no gradient and no Adam moments, so in bfloat16 it takes 6 bytes per
    element instead of 18, and the gradient all-reduce skips it. Checkpoints have no moments for it
    (checkpoint format 5), and an export with `--optimizer` has zeros for them. MFU and the recovery
    traffic in `everstep plan` count frozen parameters like trained ones."""
    adam_beta1: float = Field(default=0.9, ge=0, lt=1)
    """Decay rate of Adam's first moment."""
    adam_beta2: float = Field(default=0.95, ge=0, lt=1)
    """Decay rate of Adam's second moment."""
    adam_epsilon: float = Field(default=1e-8, gt=0, le=1)
    """Epsilon that Adam adds to its denominator."""
    clip_grad: float = Field(default=1.0, ge=0, le=1e9)
    """Clip gradients to this global L2 norm. 0 turns clipping off."""
    max_skipped_updates: int = Field(default=20, ge=1, le=MAX_STEPS)
    """Number of consecutive optimizer updates that may be skipped, because the loss or gradients
    are not finite, before the job halts."""
    seed: int = Field(default=1234, ge=0, lt=2**63)
    """Random seed of the initial weights and the sample order."""
    dtype: Literal["float64", "float32", "bfloat16", "float16"] = "float32"
    """Data type of the parameters and activations. Adam's state is kept in at least float32. With
    `float16`, the loss is scaled as in Megatron, starting from train.initial_loss_scale."""
    initial_loss_scale: float = Field(default=65536.0, ge=1, le=2**32)
    """Initial loss scale with float16, which keeps small gradients from underflowing."""
    min_loss_scale: float = Field(default=1.0, ge=1e-9, le=2**32)
    """Minimum loss scale with float16."""
    loss_scale_window: int = Field(default=1000, ge=1, le=MAX_STEPS)
    """Number of consecutive steps without an overflow after which the loss scale doubles."""
    hysteresis: int = Field(default=2, ge=1, le=MAX_STEPS)
    """Number of float16 gradient overflows after which the loss scale is halved."""
    shard_optimizer: bool = False
    """Use the distributed optimizer (ZeRO-1), which shards the optimizer state across the replicas.
    This setting and train.optimizer_mirrors may change when a run resumes.

    The replicas that own optimizer shards all have the same TP layout, and each owns one shard. Any
    other replica sends its gradients to the owners, and needs 6 bytes per parameter. Examples are a
    reduced-TP replica, and a replica that is left over when the shards and their backup copies are
    dealt out evenly. If there are too few replicas for two shards, every replica holds all of the
    state."""
    optimizer_mirrors: int = Field(default=1, ge=0, le=2)
    """Number of backup copies (mirrors) of each optimizer shard, which other replicas keep up to
    date by applying the same updates. This many of the replicas that hold a shard can fail at once
    without a rollback to a checkpoint. In a job with a single expert-parallel group, each expert
    has this many mirrors too.

    If an owner and its only mirror differ, nothing shows which is wrong, so use 2 where silent data
    corruption matters. A mirror is placed on a different node from its owner if the parallel layout
    allows it. Two nodes of replicas at full TP are enough for that, and three nodes keep mirrors
    and owners apart even after a failure. `everstep plan` counts the expert mirrors that share a
    node with their owner."""
    gradient_bucket_bytes: Bytes = 4 * 1024 * 1024
    """Size of a gradient bucket, in bytes. Each bucket's all-reduce overlaps with the backward
    pass."""
    reshard_chunk_bytes: Bytes = 16 * 1024 * 1024
    """Size of one message when weights and optimizer state are resharded for a new parallel layout,
    in bytes. Resharding needs memory for a few such messages."""
    tensorboard: bool = False
    """Write TensorBoard logs to `tensorboard/` in the run directory: losses, learning rate,
    gradient norm, throughput, MFU, peak memory and save times. After an error, logging is retried
    in 2 seconds and then at least every 2 minutes. It never blocks training."""
    wandb: bool = False
    """Log the same metrics as train.tensorboard to Weights & Biases, configured by the `WANDB_*`
    environment variables.

    `WANDB_PROJECT` names the project and `WANDB_RUN_GROUP` the group. The default group is the name
    of the run directory, or JOB-PARENT-HASH if that name is `run`. A new W&B run starts in that
    group whenever another controller becomes the leader, and whenever logging is retried after an
    error. With `WANDB_MODE=offline`, upload with `wandb sync RUN_DIR/wandb/offline-run-*`."""
    weights_digest_every: int = Field(default=100, ge=0, le=MAX_STEPS)
    """Number of steps between hashes of the full, unsharded weights. The last step is hashed too. 0
    turns hashing off."""

    @property
    def last_learning_rate(self) -> float:
        """The learning rate at the end of the schedule, with the default resolved."""
        return self.learning_rate / 10 if self.min_learning_rate is None else self.min_learning_rate

    @property
    def schedule_steps(self) -> float:
        """The length of the learning-rate schedule, with the default resolved."""
        return self.decay_steps or self.steps

    @property
    def optimizer_copies(self) -> int:
        """The number of replicas that hold each optimizer shard, or 0 without sharding."""
        return 1 + self.optimizer_mirrors if self.shard_optimizer else 0

    @property
    def wsd_steps(self) -> float:
        """The length of the final decay of a WSD schedule, with the default resolved."""
        return self.lr_wsd_decay_steps or max(1, int(self.schedule_steps) // 10)


class RunConfig(Settings):
    """The complete configuration of a run. Every instance has passed all consistency checks."""

    job: str = Field(
        default="everstep",
        max_length=63,
        pattern=r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
        json_schema_extra={
            "patternErrorMessage": "up to 63 lower-case letters, digits and dashes between them"
        },
    )
    """Name of the job, which is also part of its keys in the key-value store (memory or etcd)."""
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    """The nodes, GPUs and spares."""
    parallel: ParallelConfig = Field(default_factory=ParallelConfig)
    """Tensor, pipeline, data, expert and context parallelism."""
    script: ScriptConfig = Field(default_factory=ScriptConfig)
    """The training script that provides the model, data and loss."""
    megatron: MegatronConfig = Field(default_factory=MegatronConfig)
    """The settings of a job on Megatron's own loop."""
    model: ModelConfig
    """The model's architecture."""
    data: DataConfig = Field(default_factory=DataConfig)
    """The training and validation data."""
    train: TrainConfig
    """The steps, batch sizes, precision, optimizer and learning-rate schedule."""
    checkpoint: CheckpointConfig = Field(default_factory=CheckpointConfig)
    """When and where checkpoints are saved."""
    rerun: RerunConfig = Field(default_factory=RerunConfig)
    """The response to a step with a NaN or a spike in its loss or gradient."""
    spike: SpikeConfig = Field(default_factory=SpikeConfig)
    """The detection of loss spikes."""
    sdc: SdcConfig = Field(default_factory=SdcConfig)
    """The detection of silent data corruption."""
    health: HealthConfig = Field(default_factory=HealthConfig)
    """The detection of GPU failures, hangs and stragglers."""
    store: StoreConfig = Field(default_factory=StoreConfig)
    """The key-value store (memory or etcd) through which the job's processes coordinate."""
    metrics: MetricsConfig = Field(default_factory=MetricsConfig)
    """The HTTP endpoints for Prometheus."""
    kubernetes: KubernetesConfig = Field(default_factory=KubernetesConfig)
    """The response to the state of the job's Kubernetes nodes."""
    slurm: SlurmConfig = Field(default_factory=SlurmConfig)
    """The response to nodes that Slurm drains, and the reporting of faulty nodes."""
    faults: FaultsConfig = Field(default_factory=FaultsConfig)
    """The permissions for fault injection."""

    @property
    def on_megatron_loop(self) -> bool:
        """Whether the job runs Megatron's own training loop, and not everstep's."""
        return self.script.loop == "megatron"

    @property
    def adapts_megatron_script(self) -> bool:
        """Whether everstep's loop runs a script that was written for Megatron's `pretrain`."""
        if self.script.calls_pretrain is None:
            return bool(self.script.path) and self.train.schedule_by_samples
        return self.script.calls_pretrain

    @property
    def vocabulary(self) -> int:
        """The number of rows of the embedding, including padding."""
        multiple = (self.model.make_vocab_size_divisible_by or 0) * self.parallel.tensor or 1
        padded = -(-self.model.vocab_size // multiple) * multiple
        return max(padded, self.model.padded_vocab_size or 0)

    @property
    def softmax_rows(self) -> int:
        """The softmax's vocabulary size, which includes padding if train.revision is 1."""
        return self.vocabulary if self.train.revision == 1 else self.model.vocab_size

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        # The checks import this module, so a top-level import would be circular.
        from everstep.trainer.config.checks import problems_of

        self._fill_cluster()
        if not self.on_megatron_loop:
            self._fill_sdc()
        if problems := problems_of(self):
            raise ValueError("\n".join(problems))
        return self

    def _fill_cluster(self) -> None:
        """Derive cluster.devices_per_node or parallel.replicas, whichever is omitted."""
        cluster = self.cluster
        parallel = self.parallel
        slots = parallel.tensor * parallel.pipeline
        if "devices_per_node" not in cluster.model_fields_set:
            per_node, rest = divmod(parallel.devices + cluster.spare_devices, cluster.nodes)
            if not rest:
                cluster = cluster.model_copy(update={"devices_per_node": per_node})
        elif "replicas" not in parallel.model_fields_set:
            replicas, rest = divmod(cluster.devices - cluster.spare_devices, slots)
            if replicas > 0 and not rest:
                parallel = parallel.model_copy(update={"replicas": replicas})
        self.__dict__.update(cluster=cluster, parallel=parallel)

    def _fill_sdc(self) -> None:
        """Adjust the SDC detection defaults for a job with one replica or no checkpoints."""
        update: dict[str, Any] = {}
        if self.parallel.replicas == 1:
            update["every_steps"] = None
        if not self.checkpoint.is_on:
            update["on_tie"] = "continue"
        left_out = {name: update[name] for name in update.keys() - self.sdc.model_fields_set}
        self.__dict__["sdc"] = self.sdc.model_copy(update=left_out)
