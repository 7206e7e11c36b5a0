"""The settings that the launcher passes to each worker, and on which all nodes must agree."""

from __future__ import annotations

from pathlib import Path

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.config.notify import NotifyConfig
from everstep.elastic.config.store import StoreConfig
from everstep.trainer.config.run import RunConfig


def for_workers(config: RunConfig, run_dir: Path) -> RunConfig:
    """Return the job's settings for workers, with the sections that workers do not use reset.

    Those sections (store, notify, metrics and kubernetes) may differ between hosts.
    """
    return config.model_copy(
        update={
            "store": StoreConfig(),
            "checkpoint": config.checkpoint.under(run_dir),
            "notify": NotifyConfig(),
            "metrics": MetricsConfig(),
            "kubernetes": KubernetesConfig(),
        }
    )
