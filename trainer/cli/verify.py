"""``everstep verify``, which compares a script under torchrun and through everstep's recoveries."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from everstep.elastic.allocation.node_options import forget_variables
from everstep.trainer.cli.megatron import Nodes, PerNode
from everstep.trainer.cli.options import (
    TORCHRUN,
    AsJson,
    Overrides,
    Slurm,
    own_allocation,
    refuse,
    refusing,
)
from everstep.trainer.cli.torchrun_options import GIVEN, TorchrunOptions
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.views.console import console

MIN_STEPS = 12

if TYPE_CHECKING:
    from everstep.elastic.allocation.allocation import Allocation


def verify(
    context: typer.Context,
    script: Annotated[
        str, typer.Argument(help="The training script, as for torchrun.", show_default=False)
    ],
    arguments: Annotated[
        list[str] | None, typer.Argument(help="The arguments of the script.")
    ] = None,
    nproc_per_node: PerNode = 0,
    nnodes: Nodes = None,
    overrides: Overrides = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            help="A new directory for the logs, with space for one checkpoint. All nodes must see "
            "it.",
            show_default="runs/verify-TIME",
        ),
    ] = None,
    steps: Annotated[
        int,
        typer.Option(
            min=MIN_STEPS,
            help="The number of steps of each job. The failures come in the last five, so more "
            "steps give better step times.",
        ),
    ] = MIN_STEPS,
    slurm: Slurm = False,
    as_json: AsJson = False,
) -> None:
    """Check that your script trains under everstep as under torchrun, also after failures.

    Use this command in place of torchrun, with your real flags:
    `everstep verify --nproc-per-node 8 pretrain_gpt.py --num-layers ...`. It trains a few
    iterations twice under torchrun, and then under everstep: through a kill with new processes and
    in place, on fewer replicas and at reduced TP. A table shows the first tensor that differs, step
    time, memory, and the phases of each recovery. `everstep simulate --calibrate` reads the output
    of `--json`.

    The phase `detect` ends when the controller knows of the failure, and `replace` when all ranks
    have stopped and a returning GPU has passed its burn-in. `start` ends when the model is built
    again, `load` with the first gradients, and `redo` with those of the failed iteration. The jobs
    use no spares. Every timed iteration gets a snapshot unless you give
    megatron.max_snapshot_overhead a number, so a real job usually has less overhead.

    A job that is not deterministic still fails if its state is not restored bit for bit, or if its
    metrics leave the tolerances and differ ten times as much as between the two torchrun jobs.

    It only reads `--load`, and never writes to `--save`, TensorBoard or W&B (docs/install.md). It
    saves synchronously, and ignores the `--exit-*` limits. If the script does not use Megatron's
    flags, write `@SCRATCH@` in place of its checkpoint directory. Such a script must save within
    six iterations and resume when it starts again, and its real job needs `--max-restarts`.

    The exit code is 0 if nothing was found to be wrong, 1 if a run under everstep differed or
    failed, and 2 if the command was refused or does not train under torchrun.
    """
    import msgspec

    from everstep.trainer.launch.gpu_count import count_accelerators
    from everstep.trainer.launch.reading.run_dirs import run_dir_or_new
    from everstep.trainer.tools.verify import verification
    from everstep.trainer.tools.verify.command import Command
    from everstep.trainer.tools.verify.orders import Schedule
    from everstep.trainer.tools.verify.table import render

    if TORCHRUN in os.environ:
        refuse("everstep verify starts torchrun itself. Run it in place of torchrun.")
    torchrun: TorchrunOptions = context.meta[GIVEN]
    with refusing(ValueError):
        torchrun.check(is_allocated=slurm, command="verify")
    forget_variables()
    if (gpus := count_accelerators()) == 0:
        refuse("This machine has no GPU. Run this where the script trains, or in everstep emulate.")
    allocation = own_allocation(slurm=slurm) or torchrun.allocation(gpus)
    if allocation and run_dir is None:
        refuse("On several nodes, give a new --run-dir that all of them see.")
    if not (per_node := torchrun.nproc_per_node or nproc_per_node or gpus):
        refuse("The GPUs of this machine cannot be counted. Give --nproc-per-node.")
    if allocation and run_dir and not allocation.is_numbered:
        node = context.with_resource(_claimed_node_rank(allocation, run_dir))
        allocation = replace(allocation, node=node)
    nodes = allocation.nodes if allocation else torchrun.nnodes or nnodes or 1
    words = [script, *(arguments or [])]
    command = Command(words, per_node, nodes, torchrun.given, overrides or [], allocation)
    for number in signal.SIGTERM, signal.SIGHUP:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    try:
        with refusing(ValueError, OSError), run_dir_or_new(run_dir, "verify") as folder:
            typer.echo(f"The logs are in {folder}.", err=True)
            report = verification.verify(command, Schedule(steps), folder)
    except KeyboardInterrupt:
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    if allocation is None or allocation.node == 0:
        encoded = msgspec.json.encode(report).decode()
        (folder / "verify.json").write_text(encoded)
        if as_json:
            typer.echo(encoded)
        else:
            console().print(render(report))
    raise typer.Exit(ExitCode.COMPLETED if report.safe else ExitCode.DIFFERENT)


@contextmanager
def _claimed_node_rank(allocation: Allocation, run_dir: Path) -> Iterator[int]:
    """Claim and hold a free node rank, for a launch line that assigns none."""
    from everstep.elastic.allocation.node_numbers import Claim, NodeNumbers

    numbers = NodeNumbers(allocation, run_dir)
    with refusing(OSError):
        claim = numbers.look()
    if not isinstance(claim, Claim):
        refuse(f"{run_dir} already has {allocation.nodes} nodes. Give a new --run-dir.")
    with numbers.holding(claim, on_replaced=lambda: None):
        yield claim.node
