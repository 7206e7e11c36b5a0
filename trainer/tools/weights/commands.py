"""The implementation of `everstep checkpoint export` and `everstep sample`."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from textwrap import shorten

import torch

from everstep.elastic.checkpoint.last_load import read_last_load
from everstep.elastic.checkpoint.paths import BucketPath
from everstep.trainer.tools.data.builder.tokenizers import Bytes, Tokenizer, open_tokenizer
from everstep.trainer.tools.weights.adapters import Adapters
from everstep.trainer.tools.weights.bridge import write_bridges_checkpoint
from everstep.trainer.tools.weights.families.table import FAMILIES
from everstep.trainer.tools.weights.find_checkpoint import find_checkpoint, hf_folder, hf_model
from everstep.trainer.tools.weights.hf_export import write_hf
from everstep.trainer.tools.weights.hf_reader import read_config
from everstep.trainer.tools.weights.hf_tensors import bytes_of
from everstep.trainer.tools.weights.hf_tokenizer import GENERIC_CLASS, HfTokenizer
from everstep.trainer.tools.weights.megatron_model import saved_by_bridge
from everstep.trainer.tools.weights.new_folder import check_new, whole_or_absent
from everstep.trainer.tools.weights.pretrained import export_pretrained
from everstep.trainer.tools.weights.sample import continued, export_in_transformers, in_transformers
from everstep.trainer.tools.weights.trained import Trained, open_trained
from everstep.trainer.tools.weights.trained_tokens import tokens_of, tokens_of_pretrained
from everstep.trainer.tools.weights.unknown_flags import unknown_flags


def export(
    where: str | Path,
    out: Path,
    to: str,
    dtype: str | None,
    tokenizer: str | None,
    *,
    step: int | None = None,
    base: str | None = None,
    ignored: Sequence[str] = (),
) -> None:
    """Export the checkpoint that `find_checkpoint` selects into the new directory `out`.

    Megatron Bridge exports a checkpoint that it saved if `base` is given, or if everstep has no
    built-in support for the architecture. `where` may also be ``hf:`` and a Hugging Face model.
    `ignored` has the flags and classes of a fork that do not change the model.
    """
    if (name := hf_model(where)) and to == "torch_dist":
        if step is not None:
            raise ValueError(f"{name} is a Hugging Face model, which has no steps. Remove --step.")
        export_pretrained(name, out, dtype, tokenizer)
        return
    checkpoint = _whole_model(where, step)
    if to != "hf":
        raise ValueError(f"{checkpoint} is already in Megatron's format. Copy it, or use --to hf.")
    check_new(out)
    _check_classes(checkpoint, ignored)
    if trained := _unless_for_bridge(checkpoint, base):
        _check_flags(checkpoint, ignored)
        _export_trained(trained, out, dtype, tokenizer)
        return
    if dtype or tokenizer:
        raise ValueError(
            "Megatron Bridge's export takes neither --dtype nor --tokenizer. Remove these options."
        )
    with whole_or_absent(out, 0) as folder, _on_disk(checkpoint, out.parent) as local:
        write_bridges_checkpoint(local, base, folder)
    print(f"Wrote {out} with Megatron Bridge.")


def export_adapters(
    where: str | Path, out: Path, base: str | None, *, step: int | None = None
) -> None:
    """Export the LoRA or DoRA adapters of a Bridge checkpoint into the new directory `out`."""
    checkpoint = find_checkpoint(where, step)
    if (adapters := Adapters.of(checkpoint)) is None:
        raise ValueError(
            f"{checkpoint} has no Megatron Bridge adapters. Use --to hf to export a full model."
        )
    print(f"Reading {checkpoint} and its base model with Megatron Bridge.", file=sys.stderr)
    with whole_or_absent(out, 0) as folder, _on_disk(checkpoint, out.parent) as local:
        replace(adapters, folder=local).write(base, folder)
    print(f"Wrote {out}. Load it with peft.PeftModel.from_pretrained.")


def sample(
    where: str | Path,
    prompts: Sequence[str],
    tokens: int,
    temperature: float,
    seed: int,
    name: str | None,
    *,
    step: int | None = None,
) -> None:
    """Print each prompt with the text that a checkpoint generates. `name` selects the tokenizer."""
    if not prompts:
        raise ValueError("There is no prompt. Give one as an argument, or use --prompts FILE.")
    # Only the ids of the prompts have to fit the model.
    if folder := hf_folder(where):
        if step is not None:
            raise ValueError(f"{where} is a Hugging Face model, which has no steps. Remove --step.")
        config = read_config(str(folder))
        size = (config.get("text_config") or config).get("vocab_size", sys.maxsize)
        found = tokens_of_pretrained(str(folder), config, sys.maxsize, 0, name)
        load = partial(export_in_transformers, folder)
    else:
        trained = open_trained(checkpoint := _whole_model(where, step))
        if unknown := unknown_flags(checkpoint).chosen:
            print(f"WARNING: The model runs without {', '.join(unknown)}.", file=sys.stderr)
        size = trained.config["vocab_size"]
        found = tokens_of(trained.arguments, sys.maxsize, trained.length, name)
        load = partial(in_transformers, trained)
    if found.tokenizer is None:
        raise ValueError(f"{where} does not name its tokenizer. Give it with --tokenizer.")
    tokenizer = _opened(found.tokenizer)
    if not all(encoded := tokenizer.encode(prompts)):
        raise ValueError("A prompt has no tokens. Give a prompt that is not empty.")
    if (ids := max(map(max, encoded)) + 1) > size:
        raise ValueError(
            f"The tokenizer needs {ids} ids, but the model has {size}. Give the tokenizer of the "
            "training data with --tokenizer."
        )
    model = load()
    for prompt in encoded:
        new = continued(model, prompt, found.ends, tokens, temperature, seed)
        print(tokenizer.decode([*prompt, *new]))


@contextmanager
def _on_disk(checkpoint: Path, scratch: Path) -> Iterator[Path]:
    """Yield a checkpoint's directory for Bridge. One in a bucket is downloaded into `scratch`."""
    if not isinstance(checkpoint, BucketPath):
        yield checkpoint
        return
    with TemporaryDirectory(prefix=".download-", dir=scratch) as folder:
        checkpoint.download(local := Path(folder, checkpoint.name))
        yield local


def _whole_model(where: str | Path, step: int | None) -> Path:
    checkpoint = find_checkpoint(where, step)
    if Adapters.of(checkpoint):
        raise ValueError(f"{checkpoint} has only adapters. Export them with --to peft.")
    return checkpoint


def _unless_for_bridge(checkpoint: Path, base: str | None) -> Trained | None:
    """Open the model to export, or return None if Megatron Bridge must do the export."""
    is_bridges = saved_by_bridge(checkpoint)
    if base and not is_bridges:
        raise ValueError(f"Megatron Bridge did not save {checkpoint}. Remove --base.")
    try:
        return None if base else open_trained(checkpoint)
    except ValueError as error:
        if not is_bridges:
            raise
        print(f"everstep cannot export this checkpoint itself. {error}", file=sys.stderr)
        return None


def _check_classes(checkpoint: Path, ignored: Sequence[str]) -> None:
    """Raise ValueError if the run's model had classes that are neither Megatron's nor `ignored`."""
    load = read_last_load(str(checkpoint.parent))
    harmless = {name.strip() for name in ignored}
    if left := [name for name in (load.own_classes if load else ()) if name not in harmless]:
        raise ValueError(
            f"The run's model had classes that are not Megatron's ({', '.join(left)}), so the "
            "exported model may compute something else. If none of them changes the model's "
            f"logits, add --ignore-flags {','.join([*filter(None, ignored), *left])}."
        )


def _check_flags(checkpoint: Path, ignored: Sequence[str]) -> None:
    """Raise ValueError if the checkpoint has unknown flags that were given, and not `ignored`."""
    harmless = {"--" + name.strip().lstrip("-").replace("_", "-") for name in ignored}
    flags, undeclared, left_alone = unknown_flags(checkpoint)
    if left := [flag for flag in flags if flag not in harmless]:
        listed = ", ".join(f"{flag} {shorten(str(flags[flag]), 40)}" for flag in left)
        names = ",".join([*filter(None, ignored), *(flag.removeprefix("--") for flag in left)])
        hint = (
            "A flag at its default would not count, but the code that declares it was not found. "
            "If that is a checkout of Megatron, put it on PYTHONPATH. "
        )
        raise ValueError(
            f"The checkpoint was trained with {listed}, which everstep does not know, so the "
            f"exported model may compute something else. {hint if {*left} & {*undeclared} else ''}"
            f"If none of this changes the model's logits, add --ignore-flags {names}."
        )
    if left_alone:
        listed = ", ".join(left_alone)
        print(f"Assuming that the defaults of {listed} leave the model alone.", file=sys.stderr)


def _export_trained(trained: Trained, out: Path, dtype: str | None, tokenizer: str | None) -> None:
    tokens = tokens_of(trained.arguments, trained.config["vocab_size"], trained.length, tokenizer)
    precision = getattr(torch, dtype or trained.dtype)
    with whole_or_absent(out, bytes_of(trained.weights, precision)) as folder:
        write_hf(trained, tokens.ids, precision, folder)
        tokens.write(folder)
    if tokens.tokenizer is None:
        print(
            f"Wrote {out} without a tokenizer, because the job has none that transformers can "
            "load. To add one, export again with --tokenizer."
        )
        return
    family = trained.config["model_type"]
    forced = FAMILIES[family].forced_tokenizer
    if forced and not str(tokens.tokenizer.settings.get("tokenizer_class")).startswith(forced):
        print(
            f"WARNING: For a {family} model, AutoTokenizer of transformers 5 splits text as "
            f"{forced} does, regardless of the tokenizer's files. Unless the tokenizer is of that "
            f"kind, load it with {GENERIC_CLASS}.from_pretrained.",
            file=sys.stderr,
        )
    print(f"Wrote {out} with its tokenizer.")


def _opened(tokenizer: HfTokenizer) -> Tokenizer:
    """Open an exported tokenizer for encoding."""
    if tokenizer.name == "byte":
        return Bytes()
    with TemporaryDirectory() as folder:
        tokenizer.write(Path(folder))
        return open_tokenizer(f"hf:{folder}")
