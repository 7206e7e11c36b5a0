"""Turns the job of ``everstep megatron`` into a run's settings, or into a job file's text."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import yaml

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.faults.schema import Fault
from everstep.trainer.config.file import load_settings
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.loop_choice import ScriptJob
from everstep.trainer.launch.loops import loop_of
from everstep.trainer.launch.read_job import with_faults
from everstep.trainer.launch.script_command import Launch

ARGUMENTS = {
    "train.steps": "--train-iters",
    "train.decay_steps": "--lr-decay-iters, or else --train-iters",
    "train.warmup_steps": "--lr-warmup-iters",
    "train.learning_rate": "--lr",
    "train.min_learning_rate": "--min-lr",
    "model.vocab_size": "--padded-vocab-size",
    "checkpoint.location": "--save",
}
"""Megatron's flags for the settings that error messages mention."""


class _Dumper(yaml.SafeDumper):
    """Also quotes the text that only Helm reads as a number or a boolean, such as 1e-5 and y."""

    def represent_data(self, data: Any) -> yaml.Node:
        if isinstance(data, str) and re.fullmatch(r"[-+]?\.?\d[-+.\w]*|[yYnN]", data):
            return self.represent_scalar("tag:yaml.org,2002:str", data, style="'")
        return super().represent_data(data)


def job_notes(job: ScriptJob, launch: Launch) -> list[str]:
    """Return the lines of the notes on the job's training loop and the script's flags."""
    notes = [*_about_the_loop(job, launch), *dict.fromkeys(job.notes), *job.ignored_options]
    return [line for note in notes for line in note.splitlines()]


def job_file(job: ScriptJob, launch: Launch) -> str:
    """Return the job file that --dry-run prints."""
    settings = _settings(job)
    if job.is_default:
        settings["script"].setdefault("fallback", True)
    text = yaml.dump(settings, Dumper=_Dumper, sort_keys=False, default_flow_style=None)
    return "".join(f"# {line}\n" for line in job_notes(job, launch)) + text


def job_to_run(
    job: ScriptJob, launch: Launch, allocation: Allocation | None = None
) -> tuple[RunConfig, tuple[Fault, ...]]:
    """Return the settings that a script's job runs with, and the faults to inject.

    If a Slurm or torchrun `allocation` is given, the job is sized for it. Raises ValueError.
    """
    settings = _settings(job)
    # The run's own files record its loop permanently.
    settings["script"].pop("fallback", None)
    config = load_settings(settings, f"the job of {launch.path}", allocation=allocation)
    return with_faults(config, launch.faults, allocation)


def _settings(job: ScriptJob) -> dict[str, Any]:
    return job.config.model_dump(mode="json", exclude_unset=True)


def _about_the_loop(job: ScriptJob, launch: Launch) -> Iterator[str]:
    """Yield notes on why a job has the frozen loop, and on what a lost GPU would cost."""
    if job.warning:
        yield job.warning
    if launch.is_dry_run:
        yield from loop_of(job.config).dry_run_notes()


def with_arguments(refusal: str) -> str:
    """Return an error message with the matching Megatron flag added after each setting it names."""
    names = "|".join(rf"\b{re.escape(name)}\b" for name in ARGUMENTS)
    return re.sub(names, lambda name: f"{name[0]} ({ARGUMENTS[name[0]]})", refusal)
