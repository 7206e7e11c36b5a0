"""Options that several commands share, and helpers that load a job file or exit with an error."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from everstep.elastic.run_files.output import last_line
from everstep.trainer.launch.exit_codes import ExitCode

if TYPE_CHECKING:
    from everstep.elastic.allocation.allocation import Allocation
    from everstep.trainer.config.run import RunConfig

JOB_COMMANDS = ("agent", "controller", "megatron", "run")
"""The commands that keep a job alive. All others may wait for the reader of their output."""
TORCHRUN = "TORCHELASTIC_RUN_ID"
"""An environment variable that torchrun sets in the processes that it starts."""

Slurm = Annotated[
    bool,
    typer.Option(
        "--slurm",
        help="Run under srun as one node of a Slurm allocation. The nodes find each other through "
        "--run-dir, which all of them must see.",
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")]


def path(text: str) -> Path:
    """Parse a path without typer's look at the file, which may hang before a start can say so."""
    return Path(text)


def run_dir_path(text: str) -> Path:
    """Parse --run-dir as `path` does, or exit with an error if it is a URL."""
    if "://" in text:
        refuse(
            f"--run-dir {text}: The run directory must be on a file system that all nodes see. "
            "Only --save and --load may be in object storage."
        )
    return path(text)


def find_run(given: Path | None) -> Path | None:
    """Replace a --save directory with its run directory, for a parameter that names a run.

    The option --run-dir does not use this callback, because it says where a job writes.
    """
    if given is None:
        return None
    from everstep.trainer.operations.find_run import find_run_dir

    return find_run_dir(given)


RUN_OR_SAVE = "The job's run directory or --save directory"
ExistingRun = Annotated[Path, typer.Argument(callback=find_run, help=f"{RUN_OR_SAVE}.")]
RunOrJobFile = Annotated[
    Path,
    typer.Argument(
        metavar="RUN_DIR|CONFIG",
        callback=find_run,
        help=f"{RUN_OR_SAVE}, or a job file that sets store.endpoints.",
    ),
]
ConfigFile = Annotated[Path, typer.Argument(parser=path, help="The job file, in YAML.")]
Overrides = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Override a setting, as in cluster.spare_devices=1. You can repeat this option. "
        "`everstep config` lists the settings.",
    ),
]
FaultsFile = Annotated[
    Path | None,
    typer.Option(
        help="A YAML file with faults to inject, for testing. Faults that have fired do not fire "
        "again when the run is resumed."
    ),
]


def load_job(config: Path, overrides: list[str]) -> RunConfig:
    """Read a job file, or exit with an error if it is invalid."""
    from everstep.trainer.launch.reading.read_job import read_job

    with refusing(ValueError):
        return read_job(config, overrides, None)[0]


def load_running_job(config: Path, overrides: list[str]) -> RunConfig:
    """Return the settings for a command to a job in etcd, without its script, or exit.

    `config` is its job file or its run directory.
    """
    from everstep.trainer.config.short_job import ShortJob, load_as_written
    from everstep.trainer.launch.reading.shared_job import for_command

    with refusing(ValueError, RuntimeError, OSError):
        if config.is_dir() and not (config / "config.yaml").exists():
            from everstep.trainer.views.status import open_run

            open_run(config)  # This says what the directory has instead of a run.
        written = load_as_written(config / "config.yaml" if config.is_dir() else config, overrides)
        return for_command(written) if isinstance(written, ShortJob) else written


def own_allocation(*, slurm: bool, torchrun: bool = False) -> Allocation | None:
    """Return the Slurm or torchrun allocation of this process, or None if it has none.

    Only the first process of each node continues. The others exit here.
    """
    if not (slurm or torchrun or TORCHRUN in os.environ):
        return None
    from everstep.elastic.allocation.single_jobs import join_main_job
    from everstep.elastic.allocation.slurm import forget_pty_port, slurm_allocation
    from everstep.elastic.allocation.torchrun import torchrun_allocation
    from everstep.trainer.launch.gpu_count import count_accelerators

    if slurm and (torchrun or TORCHRUN in os.environ):
        refuse("--slurm cannot be combined with torchrun. Use only one of them.")
    with refusing(ValueError):
        join_main_job(os.environ)
        found = slurm_allocation(os.environ) if slurm else torchrun_allocation(count_accelerators())
    if found is None:
        raise typer.Exit
    forget_pty_port(os.environ)
    return replace(found, may_resume=True)


def refuse(problem: str) -> NoReturn:
    """Print why the command cannot run, and exit with code 2."""
    text = f"refused: {problem}"
    is_job = any(word in JOB_COMMANDS for word in sys.argv[1:2])
    typer.echo(last_line(text, ExitCode.REFUSED) if is_job else text, err=True)
    raise typer.Exit(ExitCode.REFUSED)


@contextmanager
def refusing(*kinds: type[Exception]) -> Iterator[None]:
    """Print the error and exit with code 2 if the `with` block raises one of these `kinds`."""
    try:
        yield
    except typer.Exit:
        raise
    except kinds as error:
        refuse(str(error))
