"""``everstep demo`` and ``everstep gpu-check``, which need no script of the user's."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from everstep.elastic.allocation.node_options import forget_variables
from everstep.trainer.cli.options import refusing


def demo(
    runs: Annotated[
        Path,
        typer.Option(
            help="The parent of the run directories demo and demo-reference, which are replaced, "
            "and of megatron-demo, which gets the script and its output."
        ),
    ] = Path("runs"),
) -> None:
    """Train a tiny Megatron job through failures, and compare its losses with torchrun's.

    A rank is killed, a GPU is lost, and the GPU returns. This takes a few minutes, and needs
    megatron-core 0.21 and triton. With fewer than four GPUs, its ranks share them. Without any, it
    emulates them, for which it needs g++ and a CPU build of torch. The exit code is 1 if the losses
    differ.
    """
    from everstep.trainer.launch.starting.prepare import RunRefused
    from everstep.trainer.tools.selftest.demo.command import CannotShow, run_demo

    forget_variables()
    with refusing(CannotShow, RunRefused):
        raise typer.Exit(run_demo(runs))


def gpu_check(
    only: Annotated[
        list[str] | None,
        typer.Option(
            metavar="TEXT",
            help='Run only the checks whose names contain TEXT, such as "in place". Repeatable.',
        ),
    ] = None,
    output: Annotated[Path, typer.Option(help="The file to write.")] = Path("gpu-check.json"),
    seconds: Annotated[
        float | None,
        typer.Option(
            min=0,
            help="The time limit of all checks together.",
            show_default="25 minutes, or 60 with --cpu",
        ),
    ] = None,
    cpu: Annotated[
        bool,
        typer.Option("--cpu", help="Use four emulated GPUs, which need g++ and torch's CPU build."),
    ] = False,
) -> None:
    """Test everstep's recoveries on this machine's NVIDIA GPUs, with small jobs of its own.

    The command prints a table, and then every skipped check with what it needs. Most need
    megatron-core 0.19 or newer. The jobs' files stay in a new directory in runs/.

    With fewer GPUs than a check has ranks, up to four ranks share them. `--only guest --only "fewer
    pipeline stages"` measures the cost of a guest, a replica at reduced TP. That needs four GPUs,
    or eight for context parallelism. The forecast beside it is the planner's, for H100s on a
    400 Gbit/s network. All checks stay on one host, without InfiniBand.

    In a checkout, `make gpu-check` brings its own megatron-core, and takes these options in
    CHECK_FLAGS, or CPU=1 for `--cpu`. `make gpu-bundle` prepares it for an offline machine.

    It also keeps one file up to date, to attach to a bug report. That has the versions, the
    machine, the results, and the logs of the checks that failed. Of the environment, it has only
    the settings of CUDA, NCCL, torch and Transformer Engine, without passwords or tokens.

    The exit code is 0 if all checks that ran have passed, 1 if one failed or the time ran out, and
    2 if the command was refused, as it is without a GPU.
    """
    from everstep.trainer.tools.emulator.build import CannotEmulate
    from everstep.trainer.tools.selftest.gpu_check.command import check_gpus
    from everstep.trainer.tools.selftest.gpu_check.session import CheckRefused

    forget_variables()
    with refusing(CheckRefused, CannotEmulate):
        raise typer.Exit(check_gpus(only or [], output, seconds, emulates=cpu))
