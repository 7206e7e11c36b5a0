"""Keeps Megatron's cache of data indexes usable, at whatever moment rank 0 is killed.

Megatron writes an index file in place, and trusts it as soon as it exists. This module gives a file
its final name only when the file is complete. It also removes truncated files, so that Megatron
rebuilds them. The files' format is that of stock Megatron.

Like Megatron, it syncs nothing, since a blend has thousands of files. If a node loses power just
then, a file that is short or has no header is built again. Zeros further inside a file go
unnoticed, as under torchrun.
"""

from __future__ import annotations

import mmap
import re
import secrets
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary

import numpy
import torch.distributed as dist

from everstep.elastic.run_files.output import say
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.wrapping import Call

INDEX = re.compile(r"([0-9a-f]{32})-.+_index\.npy(\.[0-9a-f]+\.partial)?")
"""The name of an index file, which begins with the MD5 digest of its data set's description."""

_held = WeakValueDictionary[Path, Any]()
"""The indexes that this process has saved or loaded here, and still uses."""


def save(call: Call) -> None:
    given = call.arguments["file"]
    if not isinstance(given, str | Path) or not INDEX.fullmatch(Path(given).name):
        call()
        return
    partial = Path(f"{given}.{secrets.token_hex(4)}.partial")
    try:
        while True:
            with partial.open("wb") as file:
                call.arguments["file"] = file
                call()
            # Another job with the same cache may have removed the file as a leftover.
            with suppress(FileNotFoundError):
                partial.replace(given)
                break
    finally:
        partial.unlink(missing_ok=True)
    if isinstance(index := call.arguments.get("arr"), numpy.ndarray):
        _held[Path(given).absolute()] = index


def load(path: Path) -> Any:
    """Map an index into memory, as Megatron does. Raises an error unless the file is complete."""
    index = _held[path] = numpy.load(path, mmap_mode="r")
    return index


def files_of(indexes: Iterable[Any]) -> dict[int, Path]:
    """Return the files that some of `indexes` were saved to or mapped from, by the index's `id`."""
    # A slice has a file's name too, but another base.
    mapped = (it for it in indexes if isinstance(getattr(it, "base", None), mmap.mmap))
    files = {id(it): Path(name) for it in mapped if (name := getattr(it, "filename", None))}
    return files | {id(it): path for path, it in _held.items()}


def build(call: Call) -> Any:
    dataset = call.arguments["self"]
    config = dataset.config
    # With these options the user guarantees the cache, and Megatron builds nothing.
    is_trusted = any(
        getattr(config, it, False) for it in ("fast_cache_load", "defer_npy_index_mmap")
    )
    if not is_trusted and (not dist.is_initialized() or dist.get_rank() == 0):
        for path in _files_in(cache_of(dataset)).pop(dataset.unique_description_hash, ()):
            if path.suffix == ".partial" or _is_truncated(path):
                say(f"Removing the incomplete data index {path}.")
                with suppress(OSError):
                    path.unlink()
    return call()


def cache_of(dataset: Any) -> Path | None:
    """Return the directory in which Megatron caches a data set's indexes, if it does."""
    if dataset.config.path_to_cache:
        return Path(dataset.config.path_to_cache)
    prefix = getattr(getattr(dataset, "dataset", None), "path_prefix", None)
    return Path(prefix, "cache", f"{type(dataset).__name__}_indices") if prefix else None


def digests_in(folder: Path) -> set[str]:
    """Return the MD5 digests of the data sets that have an index in a directory."""
    names = (INDEX.fullmatch(path.name) for path in folder.glob("*_index.npy"))
    return {found[1] for found in names if found}


@cache
def _files_in(folder: Path | None) -> dict[str, list[Path]]:
    """Return the data index files in a directory, grouped by the MD5 hash in their names.

    The result is cached, because a blend may have thousands of index files.
    """
    files: defaultdict[str, list[Path]] = defaultdict(list)
    with suppress(OSError):
        for path in folder.iterdir() if folder is not None else ():
            if found := INDEX.fullmatch(path.name):
                files[found[1]].append(path)
    return files


def _is_truncated(path: Path) -> bool:
    """Return whether an index file is truncated. This reads only the header, which has its size."""
    if path.absolute() in _held:
        return False
    try:
        numpy.load(path, mmap_mode="r")
    except (ValueError, EOFError) as error:
        # An array of Python objects cannot be mapped, however complete it is.
        return "Python objects" not in str(error)
    except OSError:
        return False
    return False


_DATASETS = "megatron.core.datasets"
INDEX_BUILDERS: Final = (
    f"{_DATASETS}.blended_dataset:BlendedDataset._build_indices",
    f"{_DATASETS}.gpt_dataset:GPTDataset._build_document_sample_shuffle_indices",
    f"{_DATASETS}.masked_dataset:MaskedWordPieceDataset._build_sample_index from 0.13",
)
DATA_INDEXES: Final = Feature(
    "atomic data indexes",
    without="If rank 0 dies while it writes a data index, delete that file.",
    permanent={
        # This also covers the data sets of forks, if they name their files as Megatron does.
        "numpy:save(file)": save,
        **dict.fromkeys(INDEX_BUILDERS, build),
    },
)
