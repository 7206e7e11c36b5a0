"""The `train` section of a job's settings, with its training stages."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, Field, PlainSerializer

from everstep.elastic.config.base import MAX_STEPS, Bytes, Settings, Text
from everstep.trainer.config.data import BlendPart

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
