"""Builds a job's `RunSpec`. Only the ranks open the data and build the model."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

from everstep.elastic.agent.spawn import EarlyServer
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.code import Code
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.leader.notifier import NotifySpec
from everstep.elastic.run_files.attention import Attention
from everstep.elastic.run_files.redaction import secrets_of_config, secrets_of_variables
from everstep.elastic.run_files.run_dir import resume_command
from everstep.elastic.run_files.status import JobStatus
from everstep.trainer.base.accelerators import absent_gpus, accelerator_of
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.worker_settings import for_workers
from everstep.trainer.launch import recorded_command
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.starting import first_server, head_start
from everstep.trainer.launch.starting.command_digest import command_digest
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.model.obstacles import obstacles_of
from everstep.trainer.script import code_archive
from everstep.trainer.views.run_name import run_name
from everstep.trainer.worker import entry
from everstep.trainer.worker.early_test import Order


def run_spec(
    config: RunConfig, faults: tuple[Fault, ...], run_dir: Path, role: Role, code: Code | None
) -> RunSpec:
    """Return the job as if it were new."""
    # torchrun sets this too. The fork server imports torch, so it must inherit the variable.
    if config.cluster.devices_per_node > 1:
        os.environ.setdefault("OMP_NUM_THREADS", "1")
    payload = for_workers(config, run_dir)
    checkpoint = payload.checkpoint
    secrets = _secrets(config)
    main = entry.worker_main
    return RunSpec(
        job=config.job,
        shape=job_shape(config),
        cluster=config.cluster,
        health=config.health,
        faults=faults,
        run_dir=run_dir,
        worker_main=partial(code_archive.run_installed, code.archive, main) if code else main,
        preload=first_server.PRELOAD,
        payload=payload.model_dump_json(),
        checkpoint=checkpoint,
        rerun=config.rerun,
        may_be_cut=config.faults.partitions and not config.store.endpoints,
        metrics=config.metrics,
        kubernetes=config.kubernetes,
        code=code,
        secrets=secrets,
        early_server=_early_server(config, role),
        save=checkpoint.location if checkpoint.is_on else "",
        obstacles=obstacles_of(config),
        absent_gpus=absent_gpus(config.cluster, count_accelerators()) if role.nodes else 0,
        command_digest=command_digest(config),
        is_moe=bool(config.megatron.expert_sizes),
        notify=_notify_spec(config, run_dir, checkpoint.location, secrets),
    )


def _notify_spec(
    config: RunConfig, run_dir: Path, save: str, secrets: frozenset[str]
) -> NotifySpec:
    # An update may give the job a command later.
    return NotifySpec(
        command=config.notify.command,
        timeout_seconds=config.notify.timeout_seconds,
        name=run_name(config.job, run_dir, config.model_dump()),
        run_dir=run_dir.absolute(),
        save=save,
        steps=None if config.megatron.why_no_hooks else config.train.steps,
        secrets=secrets,
        render=_status_text,
        arguments=config.script.arguments,
        resume_command=resume_command(run_dir.absolute(), is_recorded=bool(recorded_command.given)),
    )


def _status_text(status: JobStatus, attention: Attention, now: float) -> str:
    # A job that sends no message does not wait for this import.
    from everstep.trainer.views.status_text import status_text

    return status_text(status, attention, now)


def _early_server(config: RunConfig, role: Role) -> EarlyServer | None:
    """Tell the processes that have a head start what the job is."""
    if (begun := head_start.current) is None:
        return None
    if role.existing is not None and config.store.kind != "memory":
        # This launcher's agents are processes of their own.
        begun.end()
        return None
    present = count_accelerators() or 0
    gpus = []
    for device in cluster_devices(config):
        if device.node in role.nodes:
            with suppress(ValueError):
                if (gpu := accelerator_of(device, config.cluster, present)) is not None:
                    gpus.append((device, gpu))
    tests = Order(gpus, config.train.dtype, config.health.burn_in, config.script.numa_binding)
    begun.confirm(code_archive.current(), tests)
    return begun.take


def _secrets(config: RunConfig) -> frozenset[str]:
    secrets = secrets_of_config(config.model_dump())
    code = code_archive.current()
    for each in code.imports if code else ():
        secrets |= secrets_of_variables(each.variables)
    return frozenset(secrets)
