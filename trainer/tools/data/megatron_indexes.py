"""Finds the documents of a sample in the indexes that Megatron has cached for its GPTDataset.

Megatron's classes would need torch and the job's tokenizer, which a login node may lack.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from everstep.trainer.features.inputs.batch_log import Source, TrainingData
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.token_file import open_tokens


class Passage(NamedTuple):
    """The `tokens` consecutive tokens of a document, from `offset` on, that a sample contains."""

    sample: int
    dataset: str
    document: int
    offset: int
    tokens: int


def passages_of(data: TrainingData, samples: range, say: Callable[[str], None]) -> list[Passage]:
    """Return what the samples consist of, in order. `say` gets the progress. Raises DataError."""
    by_source: defaultdict[int, dict[int, int]] = defaultdict(dict)
    if data.weights:
        sources, numbers = _blend_indexes(data, samples.stop, say)
        for sample in samples:
            by_source[int(sources[sample])][sample] = int(numbers[sample])
    else:
        by_source[0] = {sample: sample for sample in samples}
    passages: list[Passage] = []
    for done, (source, wanted) in enumerate(by_source.items()):
        say(f"Reading the indexes of data set {done + 1} of {len(by_source)}")
        passages += _passages_in(data.sources[source], wanted, data.extra_token)
    return sorted(passages, key=lambda passage: passage.sample)


def _passages_in(source: Source, numbers: dict[int, int], extra: int) -> Iterator[Passage]:
    """Yield the passages of the job's samples, given the `numbers` that they have in `source`."""
    documents, starts, order = (_load(source.indexes, n) for n in ("document", "sample", "shuffle"))
    lengths = open_tokens(source.prefix).lengths
    changed = f"{source.prefix} has changed since Megatron built {source.indexes}-*.npy."
    for sample, number in numbers.items():
        shuffled = int(order[number])
        (first, begin), (last, end) = starts[shuffled : shuffled + 2].tolist()
        for place in range(first, last + 1):
            if (document := int(documents[place])) >= len(lengths):
                raise DataError(changed)
            offset = begin if place == first else 0
            stop = end + extra if place == last else int(lengths[document])
            if not offset <= stop <= lengths[document]:
                raise DataError(changed)
            if stop > offset:
                yield Passage(sample, source.prefix, document, offset, stop - offset)


def _blend_indexes(data: TrainingData, count: int, say: Callable[[str], None]) -> tuple[Any, Any]:
    """Return the source of at least the first `count` samples, and their numbers within it."""
    if data.indexes:
        return _load(data.indexes, "dataset"), _load(data.indexes, "dataset_sample")
    count = data.samples if data.is_exhaustive else count
    say(f"Blending {count:,} samples again, because the job has no --data-cache-path")
    indexes = np.zeros(count, np.int16), np.zeros(count, np.int64)
    if data.is_exhaustive:
        sizes = [int(weight) for weight in data.weights]
        _helpers().build_exhaustive_blending_indices(*indexes, sizes, len(sizes))
    else:
        _helpers().build_blending_indices(*indexes, data.weights, len(data.weights), count, False)
    return indexes


def _helpers() -> ModuleType:
    """Load Megatron's compiled data set helpers without their package, which imports torch."""
    megatron = find_spec("megatron")
    roots = (megatron.submodule_search_locations or ()) if megatron else ()
    spec = PathFinder.find_spec("helpers_cpp", [f"{root}/core/datasets" for root in roots])
    if spec is None or spec.loader is None:
        raise DataError(
            "The job has no --data-cache-path, so its blend must be computed by Megatron's "
            "helpers_cpp, which was not found. Run this command in the job's Python environment."
        )
    spec.loader.exec_module(module := module_from_spec(spec))
    return module


def _load(prefix: str, name: str) -> Any:
    path = f"{prefix}-{name}_index.npy"
    try:
        return np.load(path, mmap_mode="r")
    except (OSError, ValueError, EOFError) as error:
        raise DataError(
            f"Megatron's index {path} cannot be read: {getattr(error, 'strerror', error)}. Run "
            "this command where the job's data and --data-cache-path have the same paths."
        ) from None
