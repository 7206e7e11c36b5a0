"""``everstep checkpoint export`` and ``everstep sample``. They launch nothing, and load torch."""

from __future__ import annotations

import os
import signal
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from everstep.elastic.config.limits import MOST_SAMPLED_TOKENS, read_limited
from everstep.trainer.cli.options import refuse

Format = StrEnum("Format", ["hf", "torch_dist", "peft"])
Precision = StrEnum("Precision", ["bfloat16", "float16", "float32", "float64"])
Where = Annotated[
    str,
    typer.Argument(
        metavar="RUN_OR_CHECKPOINT",
        help="A run's directory, the folder of --save, or the path or URL of a checkpoint.",
    ),
]
Step = Annotated[
    int | None,
    typer.Option(
        min=0, help="Step or iteration of a checkpoint in `checkpoint ls`; by default the newest."
    ),
]
Tokenizer = Annotated[
    str | None, typer.Option(help="As for `data build`; by default that of the data.")
]


def export(
    run_dir: Where,
    out: Annotated[Path, typer.Argument(help="The folder to make.")],
    to: Annotated[
        Format, typer.Option(help="For Hugging Face, for Megatron, or LoRA and DoRA adapters.")
    ],
    step: Step = None,
    dtype: Annotated[Precision | None, typer.Option(help="By default that of training.")] = None,
    tokenizer: Tokenizer = None,
    optimizer: Annotated[bool, typer.Option(help="Adam's state too, for torch_dist.")] = False,
    base: Annotated[
        str | None,
        typer.Option(help="Hugging Face model of a Bridge checkpoint; by default that of the run."),
    ] = None,
) -> None:
    """Write the weights of a checkpoint for other programs."""
    if to == "peft" and (dtype or tokenizer or optimizer):
        refuse("--to peft takes none of --dtype, --tokenizer and --optimizer")
    if base and to == "torch_dist":
        refuse("--base is only for --to peft and --to hf, and this is --to torch_dist")
    from everstep.trainer.weights import commands

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if to == "peft":
            commands.export_adapters(run_dir, out, base, step=step)
        else:
            commands.export(
                run_dir, out, to, dtype, tokenizer, optimizer=optimizer, step=step, base=base
            )
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))


def sample(
    run_dir: Where,
    prompt: Annotated[str, typer.Argument(help="Text to continue.")] = "",
    prompts: Annotated[Path | None, typer.Option(help="File with a prompt in each line.")] = None,
    tokens: Annotated[int, typer.Option(min=1, help="Most tokens to add.")] = 64,
    temperature: Annotated[float, typer.Option(min=0, help="0: the likeliest token.")] = 0.8,
    seed: Annotated[int, typer.Option(min=0, max=2**32, help="Random seed.")] = 0,
    tokenizer: Tokenizer = None,
    step: Step = None,
) -> None:
    """Continue a text with the weights of a checkpoint, on the CPU."""
    if tokens > MOST_SAMPLED_TOKENS:
        refuse(f"--tokens: {tokens:,} given; the limit is {MOST_SAMPLED_TOKENS:,}")
    # megatron-core would put its rotary embedding on any GPU that it sees.
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    try:
        lines = read_limited(prompts).decode("utf-8-sig").splitlines() if prompts else []
        texts = [each for each in (prompt, *lines) if each]
        # Importing torch takes seconds, which a wrong file need not wait for.
        from everstep.trainer.weights import commands

        commands.sample(run_dir, texts, tokens, temperature, seed, tokenizer, step=step)
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))
