"""Writes the job file for a command line of ``everstep megatron``."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import yaml

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.faults.schema import Fault
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.loop_choice import NO_GPUS, ScriptJob
from everstep.trainer.launch.read_job import read_job
from everstep.trainer.launch.script_command import Launch
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.views.plan_formatting import after_a_loss
from everstep.trainer.views.progress_text import no_snapshots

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


class JobFile(NamedTuple):
    """A generated job file.

    `notes` are YAML comments about the script's arguments. `run_dir` is the default run directory
    next to the checkpoints, if the job saves any.
    """

    path: Path
    notes: str
    run_dir: Path | None


@contextmanager
def job_file(launch: Launch) -> Iterator[JobFile]:
    """Write a script's job file to a temporary path for the `with` block. Raises ValueError."""
    job = launch.job()
    notes = [*_about_the_loop(job, launch), *dict.fromkeys(job.notes)]
    comments = "".join(f"# {line}\n" for note in notes for line in note.splitlines())
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "job.yaml")
        settings = job.config.model_dump(mode="json", exclude_unset=True)
        if job.is_default and launch.is_dry_run:
            settings["script"].setdefault("fallback", True)
        path.write_text(yaml.safe_dump(settings, sort_keys=False, default_flow_style=None))
        yield JobFile(path, comments, job.default_run_dir)


def _about_the_loop(job: ScriptJob, launch: Launch) -> Iterator[str]:
    """Yield notes on which training loop was chosen and why, and what a lost GPU would cost."""
    if job.why not in ("", NO_GPUS):
        yield job.choice
    if job.config.on_megatron_loop and launch.is_dry_run:
        config = job.config
        yield after_a_loss(job_shape(config), cluster_devices(config), config.checkpoint.is_on)
        # A running job prints this note itself.
        if why := config.megatron.without_snapshots:
            yield no_snapshots(why, config.checkpoint.is_on)


def read_fitted(launch: Launch, allocation: Allocation) -> tuple[RunConfig, tuple[Fault, ...]]:
    """Return a script's job, sized for a Slurm or torchrun allocation, and the faults to inject.

    Raises ValueError.
    """
    with job_file(launch) as job:
        print(job.notes, end="")
        return read_job(job.path, [], launch.faults, allocation)


def with_arguments(refusal: str) -> str:
    """Return an error message with the matching Megatron flag added after each setting it names."""
    names = "|".join(rf"\b{re.escape(name)}\b" for name in ARGUMENTS)
    return re.sub(names, lambda name: f"{name[0]} ({ARGUMENTS[name[0]]})", refusal)
