"""Builds the part of a job's `RunSpec` that is the same on both loops."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from everstep.elastic.agent.processes import WorkerMain
from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.code import Code
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.run_files.redaction import secrets_of_config, secrets_of_variables
from everstep.trainer.config.payload import Payload
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.script import code_archive


def common_spec(
    config: RunConfig,
    faults: tuple[Fault, ...],
    run_dir: Path,
    main: WorkerMain,
    payload: Payload,
    code: Code | None,
) -> RunSpec:
    """Return the `RunSpec` of a job whose workers run `main` with `payload`."""
    return RunSpec(
        job=config.job,
        shape=job_shape(config),
        cluster=config.cluster,
        health=config.health,
        faults=faults,
        run_dir=run_dir,
        worker_main=partial(code_archive.run_installed, code.archive, main) if code else main,
        preload=(),
        payload=payload.model_dump_json(),
        checkpoint=payload.config.checkpoint,
        rerun=config.rerun,
        may_be_cut=config.faults.partitions and not config.store.endpoints,
        metrics=config.metrics,
        kubernetes=config.kubernetes,
        code=code,
        secrets=_secrets(config),
    )


def _secrets(config: RunConfig) -> frozenset[str]:
    secrets = secrets_of_config(config.model_dump())
    code = code_archive.current()
    for each in code.imports if code else ():
        secrets |= secrets_of_variables(each.variables)
    return frozenset(secrets)


def for_workers(config: RunConfig, run_dir: Path) -> RunConfig:
    """Return the job's settings for workers, with the sections that workers do not use reset.

    Those sections (store, metrics and kubernetes) may differ between hosts.
    """
    return config.model_copy(
        update={
            "store": StoreConfig(),
            "checkpoint": config.checkpoint.under(run_dir),
            "metrics": MetricsConfig(),
            "kubernetes": KubernetesConfig(),
        }
    )
