"""``everstep demo`` and ``everstep gpu-check``, which need no script of the user's."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from everstep.elastic.allocation.node_options import forget_variables
from everstep.trainer.cli.options import load_job, refuse, refusing
from everstep.trainer.config.frozen_notes import FROZEN


class Loop(StrEnum):
    """The values of `everstep demo --loop`."""

    MEGATRON = "megatron"
    EVERSTEP = "everstep"


def demo(
    runs: Annotated[
        Path,
        typer.Option(
            help="The parent of the run directories demo and demo-reference, which are replaced, "
            "and of megatron-demo, which gets the script and its output."
        ),
    ] = Path("runs"),
    loop: Annotated[
        Loop | None,
        typer.Option(
            help="Show this training loop, or refuse if that is impossible.", rich_help_panel=FROZEN
        ),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            help="The job file.", show_default="a small GPT on 8 workers", rich_help_panel=FROZEN
        ),
    ] = None,
    faults: Annotated[
        Path | None,
        typer.Option(
            help="A YAML file with the faults to inject.",
            show_default="a worker is killed, and its device returns",
            rich_help_panel=FROZEN,
        ),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="Override a setting of the job file.",
            rich_help_panel=FROZEN,
        ),
    ] = None,
) -> None:
    """Train a tiny Megatron job through failures, and compare its losses with torchrun's.

    A rank is killed, a GPU is lost, and the GPU returns. This takes a few minutes, and needs
    megatron-core 0.21 and triton. With fewer than four GPUs, the demo emulates them, for which it
    needs g++ and a CPU build of torch. The exit code is 1 if the losses differ.

    On the frozen loop, the demo needs none of these. It runs there if something is missing, after
    saying what to install, or if you give `--config`, `--faults` or `--set`.
    """
    from everstep.trainer.launch.prepare import RunRefused
    from everstep.trainer.own_loop.demo import run_demo
    from everstep.trainer.selftest.commands import DEMO_CONFIG
    from everstep.trainer.selftest.demo.command import CannotShow, show_megatron

    forget_variables()
    has_job_file = bool(config or faults or overrides)
    if has_job_file and loop is Loop.MEGATRON:
        refuse("--config, --faults and --set change the frozen loop's demo. Remove them or --loop.")
    if has_job_file or loop is Loop.EVERSTEP:
        typer.echo("To see a Megatron script recover, run `everstep demo` without options.")
    else:
        try:
            with refusing(RunRefused):
                raise typer.Exit(show_megatron(runs))
        except CannotShow as lacking:
            if loop is Loop.MEGATRON:
                refuse(str(lacking))
            typer.echo(lacking)

    typer.echo("This demo shows everstep's own, frozen training loop, and not Megatron's.\n")
    faults = faults or DEMO_CONFIG.with_name("demo-faults.yaml")
    loaded, injected = load_job(config or DEMO_CONFIG, overrides or [], faults)
    with refusing(RunRefused):
        raise typer.Exit(run_demo(loaded, injected, runs))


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

    It also writes one file to attach to a bug report, even after Ctrl-C. That has the versions, the
    machine, the results, and the logs of the checks that failed. Of the environment, it has only
    the settings of CUDA, NCCL, torch and Transformer Engine, without passwords or tokens.

    The exit code is 0 if all checks that ran have passed, 1 if one failed or the time ran out, and
    2 if the command was refused, as it is without a GPU.
    """
    from everstep.trainer.emulator.build import CannotEmulate
    from everstep.trainer.selftest.gpu_check.command import check_gpus
    from everstep.trainer.selftest.gpu_check.session import CheckRefused

    forget_variables()
    with refusing(CheckRefused, CannotEmulate):
        raise typer.Exit(check_gpus(only or [], output, seconds, emulates=cpu))
