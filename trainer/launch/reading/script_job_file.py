"""Turns the job of ``everstep megatron`` into a run's settings, or into a job file's text."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import yaml

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.faults.schema import Fault
from everstep.elastic.planning.forecast import outcome_of_loss
from everstep.trainer.config.checkpoint_flags import TRAINS_NOTHING
from everstep.trainer.config.file import load_settings
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.reading.read_job import with_faults
from everstep.trainer.launch.reading.script_command import Launch, ScriptJob
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.model.obstacles import obstacles_of
from everstep.trainer.views.plan_formatting import after_a_loss
from everstep.trainer.views.plan_text import (
    gpu_memory_warning,
    host_memory_need,
    restart_after_a_loss,
)
from everstep.trainer.views.progress_text import no_snapshots
from everstep.trainer.views.recoveries_text import how_ranks_recover


class _Dumper(yaml.SafeDumper):
    """Also quotes the text that only Helm reads as a number or a boolean, such as 1e-5 and y."""

    def represent_data(self, data: Any) -> yaml.Node:
        if isinstance(data, str) and re.fullmatch(r"[-+]?\.?\d[-+.\w]*|[yYnN]", data):
            return self.represent_scalar("tag:yaml.org,2002:str", data, style="'")
        return super().represent_data(data)


def job_notes(job: ScriptJob) -> list[str]:
    """Return the lines of the notes on the script's flags."""
    return [line for note in dict.fromkeys(job.notes) for line in note.splitlines()]


def job_file(job: ScriptJob) -> str:
    """Return the job file that --dry-run prints."""
    text = yaml.dump(_settings(job), Dumper=_Dumper, sort_keys=False, default_flow_style=None)
    forecast = [line for note in dry_run_notes(job.config) for line in note.splitlines()]
    return "".join(f"# {line}\n" for line in (*forecast, *job_notes(job))) + text


def job_to_run(
    job: ScriptJob, launch: Launch, allocation: Allocation | None = None
) -> tuple[RunConfig, tuple[Fault, ...]]:
    """Return the settings that a script's job runs with, and the faults to inject.

    If a Slurm or torchrun `allocation` is given, the job is sized for it. Raises ValueError.
    """
    config = load_settings(_settings(job), f"the job of {launch.path}", allocation=allocation)
    return with_faults(config, launch.faults, allocation)


def dry_run_notes(config: RunConfig) -> Iterator[str]:
    """Name the level of protection, the cost of a lost GPU, and the memory that is needed."""
    yield str(obstacles_of(config).protection)
    if config.megatron.why_no_hooks:
        yield restart_after_a_loss(config)
        return
    yield how_ranks_recover(config.megatron)
    shape = job_shape(config)
    devices = cluster_devices(config)
    yield after_a_loss(shape, devices, config.checkpoint.is_on)
    outcomes = [outcome_of_loss(shape, devices, devices[:1])]
    if warning := gpu_memory_warning(shape, outcomes):
        yield warning
    if need := host_memory_need(config, outcomes):
        yield need
    if config.megatron.why_not.snapshots == TRAINS_NOTHING:
        return
    if why := config.megatron.without_snapshots:
        yield no_snapshots(why, config.checkpoint.is_on)
    elif sign := config.megatron.sign_of_trouble:
        yield f"WARNING: The job trusts its snapshots, although {sign.partition('; ')[0]}."


def _settings(job: ScriptJob) -> dict[str, Any]:
    return job.config.model_dump(mode="json", exclude_unset=True)
