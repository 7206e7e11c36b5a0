"""``everstep megatron``: the job file that a script and its arguments amount to."""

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
    "the same data": "Megatron shuffles them by --seed and --train-iters",
}
"""What refusals name, and a script's user knows by another name."""


class JobFile(NamedTuple):
    """`notes` are comments on arguments. `run_dir` is beside the checkpoints, if there are any."""

    path: Path
    notes: str
    run_dir: Path | None


@contextmanager
def job_file(launch: Launch) -> Iterator[JobFile]:
    """The job of a script, as a file that is there within the block. Raises ValueError."""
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
    """Which loop was chosen and why, unless there was no choice, and what a lost GPU costs."""
    if job.why not in ("", NO_GPUS):
        yield job.choice
    if job.config.on_megatron_loop and launch.is_dry_run:
        config = job.config
        yield after_a_loss(job_shape(config), cluster_devices(config), config.checkpoint.is_on)
        # A job that runs says so itself.
        if why := config.megatron.without_snapshots:
            yield no_snapshots(why, config.checkpoint.is_on)


def read_fitted(launch: Launch, allocation: Allocation) -> tuple[RunConfig, tuple[Fault, ...]]:
    """The job of a script in an allocation. Raises ValueError."""
    with job_file(launch) as job:
        print(job.notes, end="")
        return read_job(job.path, [], launch.faults, allocation)


def with_arguments(refusal: str) -> str:
    """A refusal with Megatron's names beside ours."""
    return re.sub("|".join(ARGUMENTS), lambda name: f"{name[0]} ({ARGUMENTS[name[0]]})", refusal)
