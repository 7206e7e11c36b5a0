"""Options that several commands have, and how they become a job."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from everstep.trainer.cli.exit_codes import refuse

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
    with refusing(ValueError):
        return read_job(config, overrides, faults, use=use)


def read_job(
    config: Path,
    overrides: list[str],
    faults: Path | None,
    allocation: Allocation | None = None,
    use: Use | None = None,
) -> tuple[RunConfig, tuple[Fault, ...]]:
    """The job of these options, and its faults. With a `use`, the job file of a dry run may fall
    back to everstep's loop. Raises ValueError."""
    from everstep.elastic.faults.checks import check_allowed, check_faults
    from everstep.elastic.faults.faults_file import load_faults
    from everstep.trainer.config.file import load
    from everstep.trainer.launch.script_job import use_checkout
    from everstep.trainer.launch.written_job import load_for

    if use is None:
        loaded = load(config, overrides, allocation)
    else:
        loaded = load_for(use, config, overrides, faults, allocation)
    if loaded.script.path:
        use_checkout(loaded.script.path, any_version=loaded.on_megatron_loop)
    injected = load_faults(faults) if faults is not None else ()
    if injected and allocation and not loaded.faults.allowed:
        raise ValueError("--faults: a job on many hosts takes them only with faults.allowed: true")
    check_allowed(injected, loaded.faults, loaded.store)
    check_faults(
        injected,
        loaded.parallel,
        loaded.cluster,
        loaded.train.steps,
        loaded.train.global_batch_size,
        loaded.store,
        loaded.checkpoint,
        on_megatron_loop=loaded.on_megatron_loop,
    )
    return loaded, injected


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


@contextmanager
def refusing(*kinds: type[Exception]) -> Iterator[None]:
    """Refuse the command with the message of such an error."""
    try:
        yield
    except typer.Exit:
        raise
    except kinds as error:
        refuse(str(error))
