"""Hashes a model's weights in chunks, with a result that does not depend on the sharding.

Each index of each dimension of an *unsharded* tensor has an odd pseudo-random multiplier (a hash
key). The bits of an element are multiplied by the keys of its indexes, and all results are added
modulo 2**64. This is multilinear hashing (Lemire and Kaser 2014, "Strongly universal string hashing
is fast"), with products of keys in place of single keys. The digests of a checkpoint's chunks
therefore add up to the same value as those of a replica's TP shards
(`trainer.own_loop.step.weights_digest`), at any parallel layout.

A change in one 32-bit word always changes the sum. Changes in several words cancel out with a
probability of at most about 2**-27. The worst case is that four elements change sign, at the
crossings of two rows and two columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, partial
from itertools import starmap
from math import prod

import numpy as np
import torch
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.boxes import Box, boxes_of
from everstep.ntp.layout.ranges import Range
from everstep.ntp.uneven.model.windows import window_on

Numbers = NDArray[np.uint64]

MIN_COLUMNS = 256
"""The shortest row that is efficient to hash. In shorter rows, the overhead per row dominates."""

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_FIRST = np.uint64(0xBF58476D1CE4E5B9)
_SECOND = np.uint64(0x94D049BB133111EB)


Table = tuple[torch.Tensor, torch.Tensor]
"""The hash keys for the rows and columns of a matrix of 32-bit words. Each word is multiplied by
the key of its row and the key of its column."""


def chunk_keys(
    spec: TensorSpec, owned: Sequence[Range], values: torch.Tensor, first: int = 0
) -> list[Table]:
    """Return the pseudo-random multipliers with which `chunk_digest` hashes `values`.

    `values` are float32 or float64 elements of a TP rank's flattened shard, from element `first`
    on. `owned` lists the ranges of heads, columns or other units that make up the shard, in order.
    One table of multipliers covers all these ranges, so that a replica that lost a GPU launches no
    more kernels than any other.
    """
    dim, words = spec.atom_dim, values.itemsize // torch.int32.itemsize
    keys_along = cache(partial(_keys_along, spec.name, len(spec.shape), words))
    boxes = [list(starmap(keys_along, enumerate(box))) for _, box in spec.boxes(owned)]
    if spec.pieces > 1 and spec.cut_dim == dim + 1:
        # The two dimensions count as one, so that one table has all atoms.
        both = np.concatenate([box[dim] * box[dim + 1] for box in boxes])
        boxes = [[*boxes[0][:dim], both, *boxes[0][dim + 2 :]]]
    assert len(boxes) == 1 or dim == 0, "the blocks of experts follow each other in memory"
    tables, start = [], first * words
    for along in boxes:
        shape = tuple(map(len, along))
        for box in boxes_of(shape, range(start, start + values.numel() * words)):
            box_keys = [keys[at : at + size] for keys, at, size in zip(along, *box, strict=True)]
            tables.append(_table(box_keys, values.device))
        start -= prod(shape)
    return tables


def box_digest(name: str, box: Box, values: torch.Tensor) -> int:
    """Hash a rectangular slice (`box`) of a checkpoint tensor.

    The hashes of all slices add up, modulo 2**64, to the digest of the model's weights.
    """
    words = values.itemsize // torch.int32.itemsize
    along = [
        _keys_along(name, len(box.shape), words, dim, (Range(at, at + size),))
        for dim, (at, size) in enumerate(zip(*box, strict=True))
    ]
    return int(chunk_digest(values, [_table(along, values.device)]))


def _keys_along(name: str, dims: int, words: int, dim: int, ranges: tuple[Range, ...]) -> Numbers:
    """Return the pseudo-random multipliers that hash a tensor along its dimension `dim`.

    Each index in `ranges` has one multiplier. In the last dimension, an index has one for each of
    the 32-bit `words` of an element.
    """
    per_index = words if dim == dims - 1 else 1
    indexes = [
        np.arange(run.start * per_index, run.stop * per_index, dtype=np.uint64) for run in ranges
    ]
    return _random(f"{name}.{dim}", np.concatenate(indexes))


def _table(along: Sequence[Numbers], device: torch.device) -> Table:
    """Return the row and column multipliers for hashing a tensor that is viewed as a matrix.

    `along` has the multipliers for each of the tensor's dimensions.
    """
    rows, columns = np.ones(1, np.uint64), along[-1]
    for keys in reversed(along[:-1]):
        if len(columns) < MIN_COLUMNS:
            columns = np.outer(keys, columns).ravel()
        else:
            rows = np.outer(keys, rows).ravel()
    # torch multiplies signed integers, which gives the same bits as unsigned ones.
    row_keys, column_keys = (torch.from_numpy(keys.view(np.int64)) for keys in (rows, columns))
    return row_keys.to(device), column_keys.to(device)


def chunk_digest(values: torch.Tensor, tables: Sequence[Table]) -> torch.Tensor:
    """Hash a chunk of master weights to an int64 scalar.

    The hashes of all chunks add up to the digest of the model's weights.
    """
    sizes = [len(rows) * len(columns) for rows, columns in tables]
    runs = values.reshape(-1).view(torch.int32).split(sizes)
    sums = [_digest(run, *table) for run, table in zip(runs, tables, strict=True)]
    return sums[0] if len(sums) == 1 else torch.stack(sums).sum()


def _digest(values: torch.Tensor, rows: torch.Tensor, columns: torch.Tensor) -> torch.Tensor:
    table = values.view(len(rows), len(columns))
    most = max(1, window_on(values.device) // len(columns))
    # One buffer is reused, because fresh memory is not cached and must be zeroed by the kernel.
    products = torch.empty_like(table[:most], dtype=torch.int64)
    sums = torch.empty_like(rows)
    for window, part in zip(table.split(most), sums.split(most), strict=True):
        torch.sum(products[: len(window)].copy_(window).mul_(columns), -1, out=part)
    return sums.mul_(rows).sum()


def _random(name: str, indexes: Numbers) -> Numbers:
    """Return an odd pseudo-random number for each index of the dimension called `name`.

    The generator is splitmix64 (Steele, Lea & Flood 2014), seeded by the name. uint64 wraps around.
    """
    values = indexes * _GOLDEN + np.uint64(xxh3_64_intdigest(name.encode()))
    values = (values ^ (values >> np.uint64(30))) * _FIRST
    values = (values ^ (values >> np.uint64(27))) * _SECOND
    return (values ^ (values >> np.uint64(31))) | np.uint64(1)
