"""Data sets for tests: files as Megatron makes them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from everstep.trainer.tools.data.token_file import write_index


def write_set(prefix: Path, documents: Sequence[Sequence[int]], dtype: str = "<u2") -> str:
    """Write a data set with these documents; returns its prefix."""
    kind = np.dtype(dtype)
    tokens = [np.array(document, kind) for document in documents]
    Path(f"{prefix}.bin").write_bytes(b"".join(each.tobytes() for each in tokens))
    with Path(f"{prefix}.idx").open("wb") as file:
        write_index(file, kind, [np.array([len(each) for each in tokens], np.int32)])
    return str(prefix)


def numbered(lengths: Sequence[int], first: int = 0) -> list[list[int]]:
    """Documents whose tokens are numbered through."""
    documents = []
    for length in lengths:
        documents.append(list(range(first, first + length)))
        first += length
    return documents
