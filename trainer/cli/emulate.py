"""``everstep emulate``, which runs any command on emulated GPUs."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

from everstep.trainer.cli.options import refuse, refusing


def emulate(
    command: Annotated[
        list[str],
        typer.Argument(
            metavar="-- COMMAND...",
            help="A program and its arguments, such as everstep megatron, torchrun or bash.",
            show_default=False,
        ),
    ],
    gpus: Annotated[
        int, typer.Option(metavar="N", help="The number of GPUs, from 1 to 16.", show_default=False)
    ],
    transformer_engine: Annotated[
        bool,
        typer.Option(
            "--transformer-engine",
            help="Provide Transformer Engine, which Megatron uses by default, with its kernels in "
            "plain torch. The first time, this prints how to install its Python code.",
        ),
    ] = False,
) -> None:
    """Run a command on emulated GPUs, to try your own Megatron script on a machine without any.

    `everstep emulate --gpus 2 --transformer-engine -- everstep megatron --nproc-per-node 2
    pretrain_gpt.py ...`

    Every Python process of the command sees the GPUs, unless a script replaces PYTHONPATH. The CPU
    does their arithmetic, so choose a tiny model. In a second terminal, `everstep status` and
    `everstep inject` work as they do for any job.

    The emulator needs g++ and a CPU build of torch, and its first start compiles it, in about a
    minute. Megatron also needs triton. Whatever is missing is named with the command that installs
    it. There is no flash-attn, Apex or torch.compile, and timings say nothing about real GPUs.
    Megatron's `--async-save` needs `--async-ckpt-use-cpu-shm`.

    Signals reach the command, and the exit code is its own, or 2 if the emulator cannot run here.
    Afterwards, the emulator prints any races between CUDA streams and any mismatched collectives.
    """
    from everstep.trainer.config.versions import outdated_torch
    from everstep.trainer.tools.emulator.build import CannotEmulate
    from everstep.trainer.tools.emulator.command import run, variables
    from everstep.trainer.tools.emulator.environment import MAX_GPUS

    if not 1 <= gpus <= MAX_GPUS:
        refuse(f"--gpus is {gpus}, and must be between 1 and {MAX_GPUS}.")
    if problem := outdated_torch():
        refuse(problem)
    with refusing(CannotEmulate):
        ended = run(command, partial(variables, gpus, transformer_engine=transformer_engine))
    raise typer.Exit(ended.code)
