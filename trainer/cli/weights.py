"""``everstep checkpoint export`` and ``everstep sample``, the only commands that load torch."""

from __future__ import annotations

import json
import signal
from enum import StrEnum
from pathlib import Path
from shlex import quote
from typing import Annotated, NoReturn

import typer

from everstep.elastic.config.limits import MAX_SAMPLED_TOKENS, read_limited
from everstep.elastic.config.manual import MANUAL
from everstep.trainer.cli.options import refuse

Format = StrEnum("Format", ["hf", "torch_dist", "peft"])
Precision = StrEnum("Precision", ["bfloat16", "float16", "float32", "float64"])
Where = Annotated[
    str,
    typer.Argument(
        metavar="RUN_OR_CHECKPOINT",
        help="Megatron's --save directory, one iteration in it, a run directory, or an export.",
    ),
]
Step = Annotated[
    int | None,
    typer.Option(
        min=0,
        help="The iteration of the checkpoint, as `everstep checkpoint ls` lists it. The "
        "default is the latest checkpoint.",
    ),
]
Tokenizer = Annotated[
    str | None,
    typer.Option(
        help="The tokenizer, written as for `everstep data build`. The default is the tokenizer of "
        "the training data."
    ),
]


def export(
    run_dir: Annotated[
        str,
        typer.Argument(
            metavar="SOURCE",
            help="Megatron's --save directory, a run directory, one iteration, "
            "or `hf:` followed by a Hugging Face model's name or directory.",
        ),
    ],
    out: Annotated[Path, typer.Argument(help="The output directory to create.")],
    to: Annotated[
        Format,
        typer.Option(
            help="The output format: `hf` for Hugging Face, `torch_dist` for Megatron, or `peft` "
            "for LoRA and DoRA adapters."
        ),
    ],
    step: Step = None,
    dtype: Annotated[
        Precision | None,
        typer.Option(
            help="The dtype of the exported weights. The default is the training dtype, or "
            "that of an `hf:` model."
        ),
    ] = None,
    tokenizer: Tokenizer = None,
    optimizer: Annotated[
        bool,
        typer.Option(
            help="Not needed. The export of an earlier release's run (docs/run-directory.md) "
            "always has the optimizer's state, and no other export has it."
        ),
    ] = False,
    base: Annotated[
        str | None,
        typer.Option(
            help="The Hugging Face model that a Megatron Bridge checkpoint is based on. The "
            "default is the run's model."
        ),
    ] = None,
    ignore_flags: Annotated[
        str,
        typer.Option(
            metavar="NAME,...",
            help="The flags and model classes of your fork that do not change the model's logits. "
            "`--to hf` refuses a checkpoint with others that it does not know, and names them. A "
            "flag at its default does not count.",
        ),
    ] = "",
) -> None:
    """Convert weights between Megatron and Hugging Face, or export PEFT adapters.

    To start a job from a Hugging Face model, run `everstep checkpoint export hf:NAME OUT --to
    torch_dist`, and give pretrain_gpt.py the flags in OUT/megatron_flags.txt. To export what it has
    trained, run `everstep checkpoint export SAVE OUT --to hf`.

    The output directory appears only when it is complete. The export holds two shards in host
    memory, each of 128 MiB or of one larger tensor. All experts of a layer count as one tensor.
    """
    if to == "peft" and (dtype or tokenizer or optimizer):
        refuse(
            "--to peft cannot be combined with --dtype, --tokenizer or --optimizer. Remove them."
        )
    if base and to == "torch_dist":
        refuse(
            "--base works only with --to peft and --to hf, and not with --to torch_dist. Remove it."
        )
    from everstep.trainer.model.frozen_checkpoints import holds_frozen_checkpoints

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if to != "peft" and holds_frozen_checkpoints(run_dir):
            if to == "hf":
                _refuse_frozen(run_dir, step, f"checkpoint export OUT {quote(str(out))} --to hf")
            if tokenizer or dtype not in (None, "float32"):
                refuse(
                    f"{run_dir} is exported in float32 and without a tokenizer, so that training "
                    "can continue. Remove --dtype and --tokenizer."
                )
            from everstep.trainer.tools.migration import export as migration

            migration.export(run_dir, out, step)
            return
        if optimizer:
            refuse(f"The export of {run_dir} has no optimizer state. Remove --optimizer.")
        from everstep.trainer.tools.weights import commands

        if to == "peft":
            commands.export_adapters(run_dir, out, base, step=step)
        else:
            ignored = ignore_flags.split(",")
            commands.export(
                run_dir, out, to, dtype, tokenizer, step=step, base=base, ignored=ignored
            )
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))


def sample(
    run_dir: Where,
    prompt: Annotated[str, typer.Argument(help="The text to continue.")] = "",
    prompts: Annotated[Path | None, typer.Option(help="A file with one prompt per line.")] = None,
    tokens: Annotated[
        int, typer.Option(min=1, help="The maximum number of tokens to generate.")
    ] = 64,
    temperature: Annotated[
        float,
        typer.Option(min=0, help="The sampling temperature. 0 always picks the most likely token."),
    ] = 0.8,
    seed: Annotated[int, typer.Option(min=0, max=2**32, help="The random seed for sampling.")] = 0,
    tokenizer: Tokenizer = None,
    step: Step = None,
) -> None:
    """Generate text from a checkpoint on the CPU, to check what the model has learned."""
    if tokens > MAX_SAMPLED_TOKENS:
        refuse(f"--tokens {tokens}: The limit is {MAX_SAMPLED_TOKENS:,}. Give a smaller number.")
    from everstep.trainer.model.frozen_checkpoints import holds_frozen_checkpoints

    try:
        if holds_frozen_checkpoints(run_dir):
            _refuse_frozen(run_dir, step, "sample OUT PROMPT")
        data = read_limited(prompts) if prompts else b""
        lines = data.decode(json.detect_encoding(data)).splitlines()
        texts = [text for text in (prompt, *lines) if text]
        # Importing torch takes seconds, so an unreadable file is reported first.
        from everstep.trainer.tools.weights import commands

        commands.sample(run_dir, texts, tokens, temperature, seed, tokenizer, step=step)
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))


def _refuse_frozen(where: str, step: int | None, then: str) -> NoReturn:
    chosen = "" if step is None else f" --step {step}"
    refuse(
        f"{where} was saved by everstep's own training loop, and must be converted first "
        f"({MANUAL}/run-directory.md#migrate-a-run-of-the-frozen-loop):\n"
        f"  everstep checkpoint export {quote(where)} OUT --to torch_dist{chosen}\n"
        f"  everstep {then}"
    )
