"""Opens a Hugging Face model for Megatron-LM, and writes the flags that start a job from it."""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from math import prod
from pathlib import Path
from typing import Any

from everstep.elastic.config.yaml_file import shown
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.hf import is_known, text_model
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.weights.hf_files import read_config
from everstep.trainer.weights.megatron_tokenizer import of_hf_tokenizer
from everstep.trainer.weights.sources import HuggingFace
from everstep.trainer.weights.torch_dist import (
    FLAGS,
    HF_CONFIG,
    RELEASE,
    TOKENIZER,
    why_not_megatron,
)
from everstep.trainer.weights.trained import Weights, fitting, job_of_hf


def open_pretrained(name: str, dtype: str | None) -> Weights:
    """Open a model on the hub or in a directory, for an export in `dtype` or else in its own.

    Raises ValueError or OSError.
    """
    print(f"Reading {name}", file=sys.stderr)
    named = read_config(name)
    # This comes first, so that no weights are downloaded in vain.
    model = _checked_job(name, named).model
    source = HuggingFace(name, model)
    for part, count in Counter(source.unread.values()).items():
        print(f"Leaving out {count} of the tensors ({part}).", file=sys.stderr)
    config = job_of_hf(named, dtype or _own_dtype(source))
    config = config.model_copy(
        update={"checkpoint": config.checkpoint.model_copy(update={"initial": f"hf:{name}"})}
    )
    return Weights(source, fitting(config, source, name), config, of_hf_tokenizer(name), named)


def write_start(named: dict[str, Any], dtype: str, folder: Path, out: Path) -> None:
    """Add the config.json `named` to the checkpoint in `folder`, and the flags that load it.

    `folder` is about to be renamed to `out`.
    """
    (folder / RELEASE / HF_CONFIG).write_text(json.dumps(named | {"dtype": dtype}, indent=2))
    if not (folder / FLAGS).exists():
        return
    out = out.resolve()
    # Unlike --load with --finetune, this gives way to the job's own checkpoints after a restart.
    lines = [f"--pretrained-checkpoint {out}"]
    if (folder / TOKENIZER).exists():
        lines += ["--tokenizer-type HuggingFaceTokenizer", f"--tokenizer-model {out / TOKENIZER}"]
    with (folder / FLAGS).open("a") as file:
        file.writelines(f"{line}\n" for line in lines)


def check_fits_flags(out: Path) -> None:
    """Raise ModelRefused if a shell would split the path of `out` when it reads the flags."""
    if re.search(r"\s", str(out.resolve())):
        raise ModelRefused(
            f"The path '{out.resolve()}' contains a space, at which `$(cat {FLAGS})` would split "
            "it. Choose another directory."
        )


def _own_dtype(source: HuggingFace) -> str:
    """Return the dtype of the largest tensor, and warn if that rounds others."""
    largest = max(source.shapes, key=lambda name: prod(source.shapes[name]), default="")
    dtype = source.dtypes.get(largest, "float32")
    # The router's expert bias always stays in float32.
    others = [n for n, own in source.dtypes.items() if own != dtype and "correction_bias" not in n]
    if others and dtype.endswith("16"):
        print(
            f"WARNING: Megatron has one dtype for all weights, so {len(others)} of the tensors, "
            f"such as {others[0]}, are rounded to {dtype}. To keep them, use --dtype float32.",
            file=sys.stderr,
        )
    return dtype


def _checked_job(name: str, named: dict[str, Any]) -> RunConfig:
    """Return a job with the model of a config.json, provided that Megatron-LM could load it."""
    why: str | None
    if not is_known(named):
        why = f"everstep does not know the model_type {shown(text_model(named).get('model_type'))}"
    else:
        try:
            config = job_of_hf(named, "float32")
        except (ValueError, TypeError, LookupError, AttributeError, ArithmeticError) as error:
            raise ModelRefused(f"The config.json of {name} cannot be used: {error}") from None
        if not (why := why_not_megatron(config, model_metadata(config).tensors)):
            return config
    raise ModelRefused(
        f"{name} cannot be exported for Megatron-LM, because {why}. Choose one of the families in "
        "docs/families.md, or import it with Megatron Bridge (docs/fine-tuning.md)."
    )
