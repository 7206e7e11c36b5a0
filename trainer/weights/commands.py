"""The implementation of `everstep checkpoint export` and `everstep sample`."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice, takewhile
from math import prod
from pathlib import Path
from stat import S_IMODE
from tempfile import TemporaryDirectory

import torch
from rich.console import Console
from rich.progress import Progress

from everstep.elastic.checkpoint.manifest import StateKind
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.bridged import BRIDGE_MODEL
from everstep.trainer.config.families.table import FAMILIES
from everstep.trainer.config.hf import model_of
from everstep.trainer.data.builder.tokenizers import Bytes, Tokenizer, open_tokenizer
from everstep.trainer.model.megatron_import import import_megatron
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.weights.adapters import Adapters
from everstep.trainer.weights.bridge import saved_by_bridge, write_bridges_checkpoint
from everstep.trainer.weights.find_checkpoint import FoundCheckpoint, find_checkpoint, hf_model
from everstep.trainer.weights.hf_export import write_hf
from everstep.trainer.weights.hf_tokenizer import GENERIC_CLASS, HfTokenizer
from everstep.trainer.weights.pretrained import check_fits_flags, open_pretrained, write_start
from everstep.trainer.weights.torch_dist import FLAGS, TOKENIZER, write_torch_dist
from everstep.trainer.weights.trained import Weights, open_weights
from everstep.trainer.weights.trained_tokens import Tokens, tokens_of


def export(
    where: str | Path,
    out: Path,
    to: str,
    dtype: str | None,
    tokenizer: str | None,
    *,
    optimizer: bool = False,
    step: int | None = None,
    base: str | None = None,
) -> None:
    """Export the checkpoint that `find_checkpoint` selects into the new directory `out`.

    Megatron Bridge exports a checkpoint that it saved if `base` is given, or if everstep has no
    built-in support for the architecture. `where` may also be ``hf:`` and a Hugging Face model.
    """
    if (name := hf_model(where)) and to == "torch_dist":
        if optimizer or step is not None:
            raise ModelRefused(
                f"{name} has neither optimizer state nor steps. Remove --optimizer and --step."
            )
        _export_pretrained(name, out, dtype, tokenizer)
        return
    if optimizer and to == "hf":
        raise ModelRefused(
            "Hugging Face's format has no optimizer state. Remove --optimizer, or use --to "
            "torch_dist."
        )
    place = _whole_model(where, step)
    if place.is_megatrons and to != "hf":
        raise ModelRefused(
            f"{place.folder} is already in Megatron's format. Copy it, or use --to hf."
        )
    _check_new(out)
    if (weights := _unless_for_bridge(place, to, base)) is None:
        if dtype or tokenizer:
            raise ModelRefused(
                "Megatron Bridge's export takes neither --dtype nor --tokenizer. Remove these "
                "options."
            )
        with _whole_or_absent(out, 0) as folder:
            write_bridges_checkpoint(Path(place.folder), base, folder)
        print(f"Wrote {out} with Megatron Bridge.")
        return
    source = weights.source
    specs = weights.specs
    config = weights.config
    named = weights.hf
    tokens = (
        tokens_of(config, weights.arguments, named["vocab_size"], tokenizer) if to == "hf" else None
    )
    precision = getattr(torch, dtype or config.train.dtype)
    element_bytes = precision.itemsize
    if optimizer:
        element_bytes += len(StateKind) * source.dtype.itemsize
    with _writing(out, specs, element_bytes) as (folder, advanced):
        if tokens is not None:
            model = config.model if config.model.provider == BRIDGE_MODEL else model_of(named)
            write_hf(source, specs, model, named | tokens.ids, precision, folder, advanced)
            _write_tokens(tokens, named["model_type"], folder)
        else:
            write_torch_dist(source, specs, config, precision, folder, advanced)
    if tokens is None:
        print(f"Wrote {out}.")
    elif tokens.tokenizer:
        print(f"Wrote {out} with its tokenizer.")
    else:
        print(
            f"Wrote {out} without a tokenizer, because the job has none that transformers can "
            "load. To add one, export again with --tokenizer."
        )


def export_adapters(
    where: str | Path, out: Path, base: str | None, *, step: int | None = None
) -> None:
    """Export the LoRA or DoRA adapters of a Bridge checkpoint into the new directory `out`."""
    place = find_checkpoint(where, step)
    if not place.is_megatrons or (adapters := Adapters.of(Path(place.folder))) is None:
        raise ModelRefused(
            f"{place.folder} has no Megatron Bridge adapters. Use --to hf to export a full model."
        )
    print(f"Reading {place.folder} and its base model with Megatron Bridge.", file=sys.stderr)
    with _whole_or_absent(out, 0) as folder:
        adapters.write(base, folder)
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
        raise ModelRefused("There is no prompt. Give one as an argument, or use --prompts FILE.")
    weights = open_weights(_whole_model(where, step))
    config = weights.config
    source = weights.source
    # Only the ids of the prompts have to fit the model.
    trained = tokens_of(config, weights.arguments, sys.maxsize, name)
    if trained.tokenizer is None and config.data.kind != "mock":
        raise ModelRefused("The run's data does not name its tokenizer. Give it with --tokenizer.")
    tokenizer = _opened(trained.tokenizer)
    if not all(encoded := tokenizer.encode(prompts)):
        raise ModelRefused("A prompt has no tokens. Give a prompt that is not empty.")
    if (ids := max(map(max, encoded)) + 1) > config.model.vocab_size:
        raise ModelRefused(
            f"The tokenizer needs {ids} ids, but the model has {config.model.vocab_size}. Give the "
            "tokenizer of the training data with --tokenizer."
        )
    import_megatron()
    from everstep.trainer.own_loop.model.provider import definition_of
    from everstep.trainer.weights.sample import continued, whole_model

    model = whole_model(definition_of(request_of(config)), weights.specs, source, source.dtype)
    for prompt in encoded:
        new = islice(continued(model, config, prompt, temperature, seed), tokens)
        with Progress(console=Console(stderr=True), transient=True) as progress:
            drawn = progress.track(new, tokens, description="sampling")
            text = [*prompt, *takewhile(lambda token: token not in trained.ends, drawn)]
        print(tokenizer.decode(text))


def _export_pretrained(name: str, out: Path, dtype: str | None, tokenizer: str | None) -> None:
    """Write a Hugging Face model as a checkpoint, a tokenizer and flags for pretrain_gpt.py."""
    _check_new(out)
    check_fits_flags(out)
    weights = open_pretrained(name, dtype)
    config = weights.config
    dtype = weights.config.train.dtype
    tokens = tokens_of(config, weights.arguments, config.model.vocab_size, tokenizer)
    precision = getattr(torch, dtype)
    with _writing(out, weights.specs, precision.itemsize) as (folder, advanced):
        write_torch_dist(weights.source, weights.specs, config, precision, folder, advanced)
        if tokens.tokenizer:
            (folder / TOKENIZER).mkdir()
            tokens.write(folder / TOKENIZER)
        write_start(weights.hf, dtype, folder, out)
    print(f"Wrote {out} in {dtype}, {'with its' if tokens.tokenizer else 'without a'} tokenizer.")
    if (out / FLAGS).exists():
        print(f"To train from it, put $(cat {out / FLAGS}) before your flags for pretrain_gpt.py.")


def _whole_model(where: str | Path, step: int | None) -> FoundCheckpoint:
    place = find_checkpoint(where, step)
    if place.is_megatrons and Adapters.of(Path(place.folder)):
        raise ModelRefused(f"{place.folder} has only adapters. Export them with --to peft.")
    return place


def _unless_for_bridge(place: FoundCheckpoint, to: str, base: str | None) -> Weights | None:
    """Open the weights to export, or return None if Megatron Bridge must do the export."""
    is_bridges = place.is_megatrons and saved_by_bridge(Path(place.folder))
    if base and not is_bridges:
        raise ModelRefused(f"Megatron Bridge did not save {place.folder}. Remove --base.")
    try:
        return None if base else open_weights(place, as_hf=to == "hf")
    except ModelRefused as error:
        if not is_bridges:
            raise
        print(f"everstep cannot export this checkpoint itself. {error}", file=sys.stderr)
        return None


def _write_tokens(tokens: Tokens, family: str, out: Path) -> None:
    tokens.write(out)
    if tokens.tokenizer is None:
        return
    own = str(tokens.tokenizer.settings.get("tokenizer_class"))
    forced = FAMILIES[family].forced_tokenizer if family in FAMILIES else None
    if forced and not own.startswith(forced):
        print(
            f"WARNING: For a {family} model, AutoTokenizer of transformers 5 splits text as "
            f"{forced} does, regardless of the tokenizer's files. Unless the tokenizer is of that "
            f"kind, load it with {GENERIC_CLASS}.from_pretrained.",
            file=sys.stderr,
        )


def _opened(tokenizer: HfTokenizer | None) -> Tokenizer:
    """Open an exported tokenizer for encoding. The byte tokenizer needs no library."""
    if tokenizer is None or tokenizer.name == "byte":
        return Bytes()
    with TemporaryDirectory() as folder:
        tokenizer.write(Path(folder))
        return open_tokenizer(f"hf:{folder}")


def _check_new(out: Path) -> None:
    if out.exists():
        raise ModelRefused(f"{out} already exists. Remove it, or choose another directory.")


@contextmanager
def _writing(
    out: Path, specs: Sequence[TensorSpec], element_bytes: int
) -> Iterator[tuple[Path, Callable[[], None]]]:
    """Yield the directory that becomes `out`, and a function to call after each tensor."""
    with (
        _whole_or_absent(out, sum(prod(spec.shape) for spec in specs) * element_bytes) as folder,
        Progress(console=Console(stderr=True), transient=True) as progress,
    ):
        yield folder, partial(progress.advance, progress.add_task("writing", total=len(specs)))


@contextmanager
def _whole_or_absent(out: Path, size: int) -> Iterator[Path]:
    """Yield a temporary directory with space for `size` bytes, and rename it to `out` on
    success."""
    _check_new(out)
    out.parent.mkdir(parents=True, exist_ok=True)
    if (free := shutil.disk_usage(out.parent).free) < size:
        raise ModelRefused(
            f"The export needs {size:,} bytes, but {out.parent} has only {free:,} free. Free some "
            "space, or choose a directory on another disk."
        )
    with TemporaryDirectory(prefix=f".{out.name}.unfinished-", dir=out.parent) as hidden:
        (folder := Path(hidden, "files")).mkdir()
        # A new directory has the mode that the umask or a default ACL gives.
        mode = S_IMODE(folder.stat().st_mode)
        yield folder
        # safetensors creates files that only their owner can read.
        for path in folder.rglob("*"):
            # Some mounted buckets have no modes.
            with suppress(OSError):
                path.chmod(mode if path.is_dir() else mode & 0o666)
        folder.rename(out)
