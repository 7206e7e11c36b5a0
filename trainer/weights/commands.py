"""What `everstep checkpoint export` and `everstep sample` do with the weights of a run."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice, takewhile
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from rich.console import Console
from rich.progress import Progress

from everstep.elastic.checkpoint.manifest import StateKind
from everstep.ntp.layout.description import ModelRefused
from everstep.trainer.config.file import load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.data.builder.tokenizers import open_tokenizer
from everstep.trainer.data.samples import read_record
from everstep.trainer.model.described import described
from everstep.trainer.model.megatron_import import import_megatron
from everstep.trainer.model.request import request_of
from everstep.trainer.weights.hf_export import copy_tokenizer, write_hf
from everstep.trainer.weights.places import newest_checkpoint
from everstep.trainer.weights.sources import Saved


def export(
    run: Path,
    out: Path,
    to: str,
    dtype: str | None,
    tokenizer: str | None,
    *,
    optimizer: bool = False,
) -> None:
    """Write the newest weights of a run into the new folder `out`."""
    if optimizer and to == "hf":
        raise ModelRefused("Hugging Face's format has no optimizer; export it --to torch_dist")
    config, source = _opened(run)
    model, precision = described(config), getattr(torch, dtype or config.train.dtype)
    kind, _, file = (tokenizer or _tokenizer_of(config) or "").partition(":")
    if has_tokenizer := to == "hf" and kind == "hf":
        _check_vocabulary(open_tokenizer(f"hf:{file}").vocabulary, config)
    each = precision.itemsize + optimizer * len(StateKind) * source.dtype.itemsize
    with (
        _whole_or_absent(out, model.parameters * each) as folder,
        Progress(console=Console(stderr=True), transient=True) as progress,
    ):
        advanced = partial(progress.advance, progress.add_task("writing", total=len(model.tensors)))
        if to == "hf":
            write_hf(source, model.tensors, config, precision, folder, advanced)
        else:
            from everstep.trainer.weights.torch_dist import write_torch_dist

            fields = model.settings or config.model.as_megatron() | config.model.megatron
            write_torch_dist(
                source, model.tensors, fields, precision, folder, advanced, optimizer=optimizer
            )
        if has_tokenizer:
            copy_tokenizer(Path(file).expanduser(), config, folder)
    print(f"wrote {out}, {'with its' if has_tokenizer else 'without a'} tokenizer")


def sample(
    run: Path, prompts: Sequence[str], tokens: int, temperature: float, seed: int, name: str | None
) -> None:
    """Print each prompt with what the newest weights make of it. `name` is the tokenizer's."""
    config, source = _opened(run)
    if not (name := name or _tokenizer_of(config)):
        raise ModelRefused("the run's data do not name their tokenizer; give it with --tokenizer")
    tokenizer = open_tokenizer(name)
    encoded = tokenizer.encode(prompts)
    if not encoded or not all(encoded):
        raise ModelRefused("there is nothing to continue; give a prompt, or --prompts FILE")
    _check_vocabulary(max(map(max, encoded)) + 1, config)
    import_megatron()
    from everstep.trainer.model.provider import definition_of
    from everstep.trainer.weights.sample import continued, whole_model

    definition = definition_of(request_of(config))
    model = whole_model(definition, described(config).tensors, source, source.dtype)
    for prompt in encoded:
        new = islice(continued(model, config, prompt, temperature, seed), tokens)
        with Progress(console=Console(stderr=True), transient=True) as progress:
            drawn = progress.track(new, tokens, description="sampling")
            ids = [*prompt, *takewhile(lambda each: each != tokenizer.end_of_document, drawn)]
        print(tokenizer.decode(ids))


def _opened(run: Path) -> tuple[RunConfig, Saved]:
    config, folder = load(run / "config.yaml"), newest_checkpoint(str(run))
    print(f"reading {folder}", file=sys.stderr)
    source = Saved(folder)
    for name, how in source.misfits(described(config).tensors):
        raise ModelRefused(f"{folder} is not of the model in {run}/config.yaml: {name} {how}")
    return config, source


def _tokenizer_of(config: RunConfig) -> str | None:
    if config.data.kind not in ("megatron", "script"):
        return "byte"
    records = map(read_record, config.data.weighted_paths)
    return next((each.tokenizer for each in records if each), None)


def _check_vocabulary(ids: int, config: RunConfig) -> None:
    if ids > config.model.vocab_size:
        raise ModelRefused(
            f"the tokenizer needs {ids} ids, and the model has {config.model.vocab_size}; give "
            "that of its data with --tokenizer"
        )


@contextmanager
def _whole_or_absent(out: Path, size: int) -> Iterator[Path]:
    """A folder for `size` bytes that becomes `out` unless something is raised."""
    if out.exists():
        raise ModelRefused(f"{out} exists; remove it, or give another name")
    out.parent.mkdir(parents=True, exist_ok=True)
    if (free := shutil.disk_usage(out.parent).free) < size:
        raise ModelRefused(
            f"the export needs {size:,} bytes, and {out.parent} has {free:,}; make room, or give "
            "a folder on another disk"
        )
    with TemporaryDirectory(prefix=f".{out.name}.unfinished-", dir=out.parent) as hidden:
        (folder := Path(hidden, "files")).mkdir()
        yield folder
        folder.rename(out)
