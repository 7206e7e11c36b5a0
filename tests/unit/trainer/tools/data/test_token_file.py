"""Data sets are read as megatron-core reads them, and refused where it would fail later."""

from __future__ import annotations

import os
import re
from pathlib import Path

import numpy as np
import pytest
from data_sets import numbered, write_set

from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.token_file import HEADER, open_tokens


@pytest.mark.parametrize("dtype", ["u1", "i1", "<i2", "<i4", "<i8", "<u2"])
def test_megatron_reads_what_is_written(tmp_path: Path, dtype: str) -> None:
    from megatron.core.datasets.indexed_dataset import IndexedDataset

    documents = numbered([3, 0, 5, 1])
    prefix = write_set(tmp_path / "set", documents, dtype)
    theirs, ours = IndexedDataset(prefix), open_tokens(prefix)
    assert [theirs[place].tolist() for place in range(len(theirs))] == documents
    assert theirs.document_indices.tolist() == [0, 1, 2, 3, 4]
    assert theirs.index.dtype == ours.dtype
    assert ours.read(2, 1, 3).tolist() == theirs.get(2, 1, 3).tolist() == [4, 5, 6]


def test_what_megatron_writes_is_read(tmp_path: Path) -> None:
    import torch
    from megatron.core.datasets.indexed_dataset import IndexedDatasetBuilder

    builder = IndexedDatasetBuilder(str(tmp_path / "set.bin"), dtype=np.int32)
    for document in ([7, 8, 9], [10], [70_000, 5]):
        builder.add_document(torch.tensor(document), [len(document)])
    builder.finalize(str(tmp_path / "set.idx"))
    tokens = open_tokens(str(tmp_path / "set"))
    assert tokens.lengths.tolist() == [3, 1, 2]
    assert tokens.read(2, 0, 2).tolist() == [70_000, 5]
    assert tokens.largest_token(1 << 20) == 70_000


def cut(path: Path, size: int) -> None:
    os.truncate(path, size)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda p: cut(p / "set.bin", 15), r"set.bin has 15 bytes, but .*set.idx describes 18"),
        (lambda p: cut(p / "set.idx", 60), r"set.idx has 60 bytes, but its 3 documents need 102"),
        (lambda p: cut(p / "set.idx", 20), r"set.idx is truncated: it has 20 bytes, .* needs 34"),
        (lambda p: (p / "set.idx").write_bytes(b"PK\3\4 a zip"), r"is not a token index"),
        (lambda p: (p / "set.bin").unlink(), r"set.bin does not exist"),
    ],
)
def test_damaged_files_are_refused(tmp_path: Path, damage: object, message: str) -> None:
    prefix = write_set(tmp_path / "set", numbered([4, 3, 2]))
    damage(tmp_path)  # type: ignore[operator]
    with pytest.raises(DataError, match=message):
        open_tokens(prefix)


def test_another_version_and_type_are_refused(tmp_path: Path) -> None:
    prefix = write_set(tmp_path / "set", numbered([4]))
    index = tmp_path / "set.idx"
    content = bytearray(index.read_bytes())
    content[9] = 2
    index.write_bytes(content)
    with pytest.raises(DataError, match="format version 2, but everstep reads only version 1"):
        open_tokens(prefix)
    content[9], content[17] = 1, 7
    index.write_bytes(content)
    with pytest.raises(DataError, match="has the dtype code 7"):
        open_tokens(prefix)


def test_a_file_that_shrinks_while_it_is_read_is_named(tmp_path: Path) -> None:
    tokens = open_tokens(write_set(tmp_path / "set", numbered([4, 3, 2])))
    assert tokens.read(2, 0, 2).tolist() == [7, 8]
    cut(tmp_path / "set.bin", 6)
    with pytest.raises(DataError, match=re.escape(f"{tmp_path}/set.bin changed while")):
        tokens.read(1, 0, 2)


def test_a_hole_in_the_index_is_named(tmp_path: Path) -> None:
    prefix = write_set(tmp_path / "set", numbered([4, 3, 2]))
    with (tmp_path / "set.idx").open("r+b") as file:
        file.seek(HEADER.size + 3 * 4 + 8)
        file.write(bytes(8))
    with pytest.raises(DataError, match="document 0 has 4 tokens, but spans bytes 0 to 0"):
        open_tokens(prefix).read(0, 0, 2)
