"""Options that several commands have, and how they become a job."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from everstep.trainer.launch.exit_codes import ExitCode

if TYPE_CHECKING:
    from everstep.elastic.allocation.allocation import Allocation
    from everstep.elastic.faults.schema import Fault
    from everstep.trainer.config.run import RunConfig
    from everstep.trainer.launch.written_job import Use

TORCHRUN = "TORCHELASTIC_RUN_ID"
"""Environment variable of a process that torchrun has started."""

Slurm = Annotated[
    bool,
    typer.Option(
        "--slurm", help="Under srun: all nodes of the allocation find each other in --run-dir."
    ),
]
ConfigFile = Annotated[Path, typer.Argument(help="YAML file with the job's configuration.")]
Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Override one key, as train.steps=100."),
]
NewStage = Annotated[
    bool,
    typer.Option(
        "--new-stage",
        help="Confirm that changed data, batch size, sequence length, rotary base or learning rate "
        "begin a new training stage where the run resumes.",
    ),
]
FaultsFile = Annotated[
    Path | None, typer.Option(help="YAML file with failures to inject, for trying things out.")
]


def with_new_stage(overrides: list[str] | None, new_stage: bool) -> list[str]:
    """The settings of --set, and the one that --new-stage stands for."""
    return [*(overrides or []), *(["checkpoint.new_stage=true"] if new_stage else [])]


def load_job(
    config: Path, overrides: list[str], faults: Path | None, use: Use | None = None
) -> tuple[RunConfig, tuple[Fault, ...]]:
    """`read_job`, or refuse the command."""
    from everstep.trainer.launch.read_job import read_job

    with refusing(ValueError):
        return read_job(config, overrides, faults, use=use)


def run_dir_or_new(run_dir: Path | None, name: str) -> AbstractContextManager[Path]:
    """The directory that --run-dir gives, or else a new one, runs/NAME-TIME."""
    from everstep.elastic.run_files.run_dir import reserved

    if run_dir is not None:
        return nullcontext(run_dir)
    return reserved(Path("runs", f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"))


def own_allocation(*, slurm: bool, torchrun: bool = False) -> Allocation | None:
    """That of this process, if there is one. Ends all processes of a node but the first."""
    if not (slurm or torchrun or TORCHRUN in os.environ):
        return None
    from everstep.elastic.allocation.slurm import forget_pty_port, slurm_allocation
    from everstep.elastic.allocation.torchrun import torchrun_allocation
    from everstep.trainer.launch.preflight import count_accelerators

    if slurm and (torchrun or TORCHRUN in os.environ):
        refuse("--slurm needs no torchrun; leave one of them out")
    with refusing(ValueError):
        found = slurm_allocation(os.environ) if slurm else torchrun_allocation(count_accelerators())
    if found is None:
        raise typer.Exit
    forget_pty_port(os.environ)
    return found


def refuse(problem: str) -> NoReturn:
    """End a command that cannot do what it was asked to, and say why."""
    typer.echo(f"refused: {problem}", err=True)
    raise typer.Exit(ExitCode.REFUSED)


@contextmanager
def refusing(*kinds: type[Exception]) -> Iterator[None]:
    """Refuse the command with the message of such an error."""
    try:
        yield
    except typer.Exit:
        raise
    except kinds as error:
        refuse(str(error))
