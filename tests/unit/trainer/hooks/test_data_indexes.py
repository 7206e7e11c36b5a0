"""Megatron's cache of data indexes, when the process that writes it is killed."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy
import pytest
import torch
from megatron.core.datasets.blended_dataset import BlendedDataset
from megatron.core.datasets.blended_megatron_dataset_builder import BlendedMegatronDatasetBuilder
from megatron.core.datasets.gpt_dataset import GPTDataset, GPTDatasetConfig
from megatron.core.datasets.indexed_dataset import IndexedDatasetBuilder
from megatron.core.datasets.masked_dataset import MaskedWordPieceDataset

from everstep.trainer.hooks import data_indexes, hooks
from everstep.trainer.hooks.data_indexes import DATA_INDEXES


def build(folder: Path, cache: str) -> dict[str, bytes]:
    """Build a blend of two data sets as a new process would; returns the files of the cache."""
    data_indexes._files_in.cache_clear()
    tokenizer: Any = SimpleNamespace(unique_identifiers={}, vocab_size=100, eod=0, pad=-1)
    config = GPTDatasetConfig(
        random_seed=1,
        sequence_length=4,
        blend=([str(folder / "a"), str(folder / "b")], [0.5, 0.5]),
        split="1,0,0",
        path_to_cache=str(folder / cache),
        tokenizer=tokenizer,
        reset_position_ids=False,
        reset_attention_mask=False,
        eod_mask_loss=False,
    )
    BlendedMegatronDatasetBuilder(GPTDataset, [20, 0, 0], lambda: True, config).build()
    return {each.name: each.read_bytes() for each in (folder / cache).iterdir()}


@pytest.fixture
def stock_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, bytes]:
    """The cache as stock Megatron writes it. everstep's wrappers are installed afterwards."""
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    for name in "ab":
        builder = IndexedDatasetBuilder(str(tmp_path / f"{name}.bin"))
        for _ in range(5):
            builder.add_document(numpy.arange(30), [30])
        builder.finalize(str(tmp_path / f"{name}.idx"))
    files = build(tmp_path, "stock")
    for owner, name in (
        (numpy, "save"),
        (GPTDataset, "_build_document_sample_shuffle_indices"),
        (BlendedDataset, "_build_indices"),
        (MaskedWordPieceDataset, "_build_sample_index"),
    ):
        monkeypatch.setattr(owner, name, getattr(owner, name))
    monkeypatch.setattr(hooks, "_installed", set())
    monkeypatch.setattr(hooks, "_patches", {})
    hooks.install([DATA_INDEXES])
    return files


def test_an_index_has_its_name_only_once_it_is_complete(
    tmp_path: Path, stock_files: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[bool] = []

    def rename(partial: Path, name: str) -> None:
        seen.append(Path(name).exists())
        assert partial.read_bytes() == stock_files[Path(name).name]
        partial.rename(name)

    monkeypatch.setattr(Path, "replace", rename)
    monkeypatch.setattr(os, "fsync", lambda _: pytest.fail("an index was synced"))
    assert build(tmp_path, "ours") == stock_files
    assert seen == [False] * sum(name.endswith(".npy") for name in stock_files)


def test_index_that_a_lost_node_left_full_of_zeros_is_built_again(
    tmp_path: Path, stock_files: dict[str, bytes]
) -> None:
    for path in (tmp_path / "stock").glob("*.npy"):
        path.write_bytes(bytes(path.stat().st_size))
    assert build(tmp_path, "stock") == stock_files


def test_complete_indexes_are_reused_and_others_are_built_again(
    tmp_path: Path, stock_files: dict[str, bytes]
) -> None:
    cache = tmp_path / "stock"
    cut, kept = sorted(cache.glob("*GPTDataset*shuffle_index.npy"))
    (empty,) = cache.glob("*dataset_sample_index.npy")
    os.truncate(cut, cut.stat().st_size - 1)
    os.truncate(empty, 0)
    Path(f"{kept}.0badf00d.partial").touch()
    before = kept.stat()
    assert build(tmp_path, "stock") == stock_files
    assert (kept.stat().st_ino, kept.stat().st_mtime_ns) == (before.st_ino, before.st_mtime_ns)
