"""``everstep megatron``: the job file that a script and its arguments amount to."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

import yaml

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.faults.schema import Fault
from everstep.trainer.cli.options import read_job
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.launch.preflight import count_accelerators
from everstep.trainer.launch.script_job import job_of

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
def job_file(
    script: Path, arguments: Sequence[str], per_node: int, nodes: int, overrides: Sequence[str]
) -> Iterator[JobFile]:
    """The job of a script, as a file that is there within the block. Raises ValueError."""
    workers = nodes * (per_node or count_accelerators() or 0)
    if nodes > 1 and not workers:
        raise ValueError(f"--nnodes {nodes}: give --nproc-per-node too")
    found = job_of(Script(str(script.absolute()), tuple(arguments), workers), nodes)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "job.yaml")
        path.write_text(yaml.safe_dump(found.settings))
        try:
            config = load(path, overrides)
        except ConfigError as error:
            raise ConfigError(str(error).replace(str(path), f"the job of {script}")) from None
        settings = config.model_dump(mode="json", exclude_unset=True)
        path.write_text(yaml.safe_dump(settings, sort_keys=False, default_flow_style=None))
        location = Path(config.checkpoint.location)
        notes = "".join(f"# {note}\n" for note in dict.fromkeys(found.notes))
        yield JobFile(path, notes, location / "run" if location.is_absolute() else None)


def read_fitted(
    file: AbstractContextManager[JobFile], faults: Path | None, allocation: Allocation
) -> tuple[RunConfig, tuple[Fault, ...]]:
    """The job of a script in an allocation. Raises ValueError."""
    with file as job:
        print(job.notes, end="")
        return read_job(job.path, [], faults, allocation)


def with_arguments(refusal: str) -> str:
    """A refusal with Megatron's names beside ours."""
    return re.sub("|".join(ARGUMENTS), lambda name: f"{name[0]} ({ARGUMENTS[name[0]]})", refusal)
