"""The sections of a job's settings.

Those that the runtime reads, such as cluster, parallel, health and store, are defined in
`elastic.config`.
"""

from __future__ import annotations

from pydantic import Field

from everstep.elastic.config.base import Settings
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
from everstep.trainer.config.data import DataConfig
from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.config.model import ModelConfig
from everstep.trainer.config.script import ScriptConfig
from everstep.trainer.config.train import TrainConfig


class RunSettings(Settings):
    """Settings that are each valid, but may conflict. All but the checks take a `RunConfig`."""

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
