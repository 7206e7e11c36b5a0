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
from everstep.elastic.config.notify import NotifyConfig
from everstep.elastic.config.numerics import RerunConfig, SpikeConfig
from everstep.elastic.config.slurm import SlurmConfig
from everstep.elastic.config.store import StoreConfig
from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.config.script import ScriptConfig
from everstep.trainer.config.train import DataConfig, ModelConfig, TrainConfig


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
    """Tensor, pipeline and data parallelism."""
    script: ScriptConfig
    """The training script and its arguments."""
    megatron: MegatronConfig = Field(default_factory=MegatronConfig)
    """Snapshots, recoveries, and what everstep has found out about the script."""
    model: ModelConfig = Field(default_factory=ModelConfig)
    """The peak speed from which MFU is computed."""
    data: DataConfig = Field(default_factory=DataConfig)
    """The batches to skip."""
    train: TrainConfig
    """The steps, batch sizes and precision."""
    checkpoint: CheckpointConfig = Field(default_factory=CheckpointConfig)
    """When and where checkpoints are saved."""
    rerun: RerunConfig = Field(default_factory=RerunConfig)
    """The response to a step with a NaN or a spike in its loss or gradient."""
    spike: SpikeConfig = Field(default_factory=SpikeConfig)
    """The detection of loss spikes."""
    health: HealthConfig = Field(default_factory=HealthConfig)
    """The detection of GPU failures, hangs and stragglers."""
    store: StoreConfig = Field(default_factory=StoreConfig)
    """The key-value store (memory or etcd) through which the job's processes coordinate."""
    notify: NotifyConfig = Field(default_factory=NotifyConfig)
    """The command that is told of incidents, checkpoints and the job's end."""
    metrics: MetricsConfig = Field(default_factory=MetricsConfig)
    """The HTTP endpoints for Prometheus."""
    kubernetes: KubernetesConfig = Field(default_factory=KubernetesConfig)
    """The response to the state of the job's Kubernetes nodes."""
    slurm: SlurmConfig = Field(default_factory=SlurmConfig)
    """The response to nodes that Slurm drains, and the reporting of faulty nodes."""
    faults: FaultsConfig = Field(default_factory=FaultsConfig)
    """The permissions for fault injection."""
