"""What `everstep checkpoint export` and `everstep sample` do with the weights of a checkpoint."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator, Sequence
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
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.bridged import BRIDGE_MODEL
from everstep.trainer.config.families.table import FAMILIES
from everstep.trainer.config.hf import model_of
from everstep.trainer.data.builder.tokenizers import Bytes, Tokenizer, open_tokenizer
from everstep.trainer.model.megatron_import import import_megatron
from everstep.trainer.model.request import request_of
from everstep.trainer.weights.adapters import Adapters
from everstep.trainer.weights.bridge import saved_by_bridge, write_bridges_checkpoint
from everstep.trainer.weights.find_checkpoint import FoundCheckpoint, find_checkpoint
from everstep.trainer.weights.hf_export import write_hf
from everstep.trainer.weights.hf_tokenizer import GENERIC_CLASS, HfTokenizer
from everstep.trainer.weights.sources import Saved
from everstep.trainer.weights.torch_dist import write_torch_dist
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
    """Write the weights that `find_checkpoint` finds into the new folder `out`. With a `base`
    model, or if they are of no family, Megatron Bridge exports a checkpoint that it saved."""
    if optimizer and to == "hf":
        raise ModelRefused("Hugging Face's format has no optimizer; export it --to torch_dist")
    place = _whole_model(where, step)
    if place.is_megatrons and to != "hf":
        raise ModelRefused(f"{place.folder} is Megatron's already; copy it, or export it --to hf")
    _check_new(out)
    if (weights := _unless_for_bridge(place, to, base)) is None:
        if dtype or tokenizer:
            raise ModelRefused("Megatron Bridge's export takes neither --dtype nor --tokenizer")
        with _whole_or_absent(out, 0) as folder:
            write_bridges_checkpoint(Path(place.folder), base, folder)
        print(f"wrote {out}, with Megatron Bridge")
        return
    source, specs, config, named = weights.source, weights.specs, weights.config, weights.hf
    tokens = (
        tokens_of(config, weights.arguments, named["vocab_size"], tokenizer) if to == "hf" else None
    )
    precision = getattr(torch, dtype or config.train.dtype)
    each = precision.itemsize + optimizer * len(StateKind) * source.dtype.itemsize
    with (
        _whole_or_absent(out, sum(prod(spec.shape) for spec in specs) * each) as folder,
        Progress(console=Console(stderr=True), transient=True) as progress,
    ):
        advanced = partial(progress.advance, progress.add_task("writing", total=len(specs)))
        if tokens is not None:
            model = config.model if config.model.provider == BRIDGE_MODEL else model_of(named)
            write_hf(source, specs, model, named | tokens.ids, precision, folder, advanced)
            _write_tokens(tokens, named["model_type"], folder)
        else:
            assert isinstance(source, Saved)
            write_torch_dist(
                source, specs, config, precision, folder, advanced, optimizer=optimizer
            )
    print(f"wrote {out}, {'with its' if tokens and tokens.tokenizer else 'without a'} tokenizer")


def export_adapters(
    where: str | Path, out: Path, base: str | None, *, step: int | None = None
) -> None:
    """Write the LoRA or DoRA adapters in a checkpoint of Megatron Bridge into the new `out`."""
    place = find_checkpoint(where, step)
    if not place.is_megatrons or (adapters := Adapters.of(Path(place.folder))) is None:
        raise ModelRefused(
            f"{place.folder} has no adapters of Megatron Bridge; export a whole model --to hf"
        )
    print(f"reading {place.folder} with Megatron Bridge, and its base model", file=sys.stderr)
    with _whole_or_absent(out, 0) as folder:
        adapters.write(base, folder)
    print(f"wrote {out}, for peft.PeftModel.from_pretrained")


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
    """Print each prompt with what a checkpoint makes of it. `name` is the tokenizer's."""
    if not prompts:
        raise ModelRefused("there is nothing to continue; give a prompt, or --prompts FILE")
    weights = open_weights(_whole_model(where, step))
    config, source = weights.config, weights.source
    # Only the ids of the prompts have to fit the model.
    trained = tokens_of(config, weights.arguments, sys.maxsize, name)
    if trained.tokenizer is None and config.data.kind != "mock":
        raise ModelRefused("the run's data do not name their tokenizer; give it with --tokenizer")
    tokenizer = _opened(trained.tokenizer)
    if not all(encoded := tokenizer.encode(prompts)):
        raise ModelRefused("there is nothing to continue: a prompt has no tokens")
    if (ids := max(map(max, encoded)) + 1) > config.model.vocab_size:
        raise ModelRefused(
            f"the tokenizer needs {ids} ids, and the model has {config.model.vocab_size}; give "
            "that of its data with --tokenizer"
        )
    import_megatron()
    from everstep.trainer.model.provider import definition_of
    from everstep.trainer.weights.sample import continued, whole_model

    model = whole_model(definition_of(request_of(config)), weights.specs, source, source.dtype)
    for prompt in encoded:
        new = islice(continued(model, config, prompt, temperature, seed), tokens)
        with Progress(console=Console(stderr=True), transient=True) as progress:
            drawn = progress.track(new, tokens, description="sampling")
            text = [*prompt, *takewhile(lambda each: each not in trained.ends, drawn)]
        print(tokenizer.decode(text))


def _whole_model(where: str | Path, step: int | None) -> FoundCheckpoint:
    place = find_checkpoint(where, step)
    if place.is_megatrons and Adapters.of(Path(place.folder)):
        raise ModelRefused(f"{place.folder} has only adapters; export them --to peft")
    return place


def _unless_for_bridge(place: FoundCheckpoint, to: str, base: str | None) -> Weights | None:
    """The weights to export; None if that is left to Megatron Bridge."""
    is_bridges = place.is_megatrons and saved_by_bridge(Path(place.folder))
    if base and not is_bridges:
        raise ModelRefused(f"Megatron Bridge did not save {place.folder}; leave out --base")
    try:
        return None if base else open_weights(place, as_hf=to == "hf")
    except ModelRefused as error:
        if not is_bridges:
            raise
        print(f"everstep cannot export this itself: {error}", file=sys.stderr)
        return None


def _write_tokens(tokens: Tokens, family: str, out: Path) -> None:
    (out / "generation_config.json").write_text(json.dumps(tokens.generation, indent=2))
    if tokens.tokenizer is None:
        return
    tokens.tokenizer.write(out)
    own = str(tokens.tokenizer.settings.get("tokenizer_class"))
    forced = FAMILIES[family].forced_tokenizer if family in FAMILIES else None
    if forced and not own.startswith(forced):
        print(
            f"WARNING: for a {family}, AutoTokenizer of transformers 5 splits text as {forced} "
            f"does, whatever the files say. Unless the tokenizer is of that kind, load it with "
            f"{GENERIC_CLASS}.from_pretrained",
            file=sys.stderr,
        )


def _opened(tokenizer: HfTokenizer | None) -> Tokenizer:
    """Bytes need no library."""
    if tokenizer is None or tokenizer.name == "byte":
        return Bytes()
    with TemporaryDirectory() as folder:
        tokenizer.write(Path(folder))
        return open_tokenizer(f"hf:{folder}")


def _check_new(out: Path) -> None:
    if out.exists():
        raise ModelRefused(f"{out} exists; remove it, or give another name")


@contextmanager
def _whole_or_absent(out: Path, size: int) -> Iterator[Path]:
    """A folder for `size` bytes that becomes `out` unless something is raised."""
    _check_new(out)
    out.parent.mkdir(parents=True, exist_ok=True)
    if (free := shutil.disk_usage(out.parent).free) < size:
        raise ModelRefused(
            f"the export needs {size:,} bytes, and {out.parent} has {free:,}; make room, or give "
            "a folder on another disk"
        )
    with TemporaryDirectory(prefix=f".{out.name}.unfinished-", dir=out.parent) as hidden:
        (folder := Path(hidden, "files")).mkdir()
        # A new folder has the mode that the umask or a default ACL gives.
        mode = S_IMODE(folder.stat().st_mode)
        yield folder
        # safetensors makes its files for their owner alone.
        for each in folder.rglob("*"):
            # Some mounted buckets have no modes.
            with suppress(OSError):
                each.chmod(mode if each.is_dir() else mode & 0o666)
        folder.rename(out)
