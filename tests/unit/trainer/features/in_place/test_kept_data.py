"""A process opens the files of another one's data sets ahead, and then reads the same samples."""

import os
import pickle
from dataclasses import replace
from types import SimpleNamespace

import numpy
import pytest
import torch
from megatron.core.datasets.blended_dataset import BlendedDataset
from megatron.core.datasets.blended_megatron_dataset_builder import BlendedMegatronDatasetBuilder
from megatron.core.datasets.gpt_dataset import GPTDataset, GPTDatasetConfig
from megatron.core.datasets.indexed_dataset import IndexedDataset, IndexedDatasetBuilder
from megatron.core.datasets.masked_dataset import MaskedWordPieceDataset

from everstep.trainer.features.in_place.datasets import KeptData
from everstep.trainer.features.in_place.feature import KEPT_DATA
from everstep.trainer.hooks import data_indexes, hooks
from everstep.trainer.hooks.data_indexes import DATA_INDEXES


@pytest.fixture(autouse=True)
def hooked_in_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    for owner, name in (
        (numpy, "save"),
        (IndexedDataset, "initialize"),
        (GPTDataset, "_build_document_sample_shuffle_indices"),
        (BlendedDataset, "_build_indices"),
        (MaskedWordPieceDataset, "_build_sample_index"),
    ):
        monkeypatch.setattr(owner, name, vars(owner)[name])
    for name, empty in {"_installed": set(), "_patches": {}, "_attached": {}, "_known": []}.items():
        monkeypatch.setattr(hooks, name, empty)
    # The unit tests have only megatron.core.
    of_core = {name: it for name, it in KEPT_DATA.inner_hooks[KeptData].items() if ".core." in name}
    hooks.install([DATA_INDEXES, replace(KEPT_DATA, inner_hooks={KeptData: of_core})])
    monkeypatch.chdir(tmp_path)
    write_tokens(tmp_path)


def write_tokens(folder, first=1):
    for number, name in enumerate("ab"):
        builder = IndexedDatasetBuilder(str(folder / f"{name}.bin"))
        for document in range(5):
            builder.add_document(first + 1000 * number + 30 * document + numpy.arange(30), [30])
        builder.finalize(str(folder / f"{name}.idx"))


def new_process():
    data_indexes._files_in.cache_clear()
    hooks.attach(data := KeptData())
    return data


def samples(seed=1):
    config = GPTDatasetConfig(
        random_seed=seed,
        sequence_length=4,
        blend=(["a", "b"], [0.5, 0.5]),
        split="1,0,0",
        path_to_cache="cache",
        tokenizer=SimpleNamespace(unique_identifiers={}, vocab_size=9999, eod=0, pad=-1),
        reset_position_ids=False,
        reset_attention_mask=False,
        eod_mask_loss=False,
    )
    train, *_ = BlendedMegatronDatasetBuilder(GPTDataset, [20, 0, 0], lambda: True, config).build()
    return [train[number]["tokens"].tolist() for number in range(20)]


def train_as_rank_0():
    data = new_process()
    return samples(), pickle.loads(pickle.dumps(data.files()))


@pytest.mark.parametrize("is_cached", [False, True])
def test_no_file_is_left_to_open_whether_rank_0_has_built_or_loaded(monkeypatch, is_cached):
    if is_cached:
        train_as_rank_0()
    expected, files = train_as_rank_0()
    new_process().open_ahead(files)
    for name in "memmap", "load", "save":
        monkeypatch.setattr(numpy, name, lambda path, *_, **__: pytest.fail(f"{path} is opened"))
    assert samples() == expected


@pytest.mark.parametrize("warm_ups", [1, 2])
@pytest.mark.parametrize("replaced", ["tokens", "indexes"])
def test_files_that_the_script_replaces_after_a_warm_up_are_reopened(tmp_path, replaced, warm_ups):
    old, files = train_as_rank_0()
    data = new_process()
    for _ in range(warm_ups):
        data.open_ahead(files)
    (staged := tmp_path / "staged").mkdir()
    if replaced == "tokens":
        write_tokens(staged, first=5000)
    else:
        for path in tmp_path.glob("cache/*shuffle_index.npy"):
            numpy.save(staged / path.name, numpy.load(path)[::-1].copy())
    for path in staged.iterdir():
        path.replace(path.name if replaced == "tokens" else f"cache/{path.name}")
    found = samples()
    new_process()
    assert old != found == samples()


def test_other_settings_get_their_own_indexes():
    expected, files = train_as_rank_0()
    new_process().open_ahead(files)
    other = samples(seed=2)
    new_process()
    assert expected != other == samples(seed=2)


def test_relative_path_follows_the_script_to_another_directory(tmp_path, monkeypatch):
    (scripts := tmp_path / "scripts").mkdir()
    write_tokens(scripts, first=5000)
    monkeypatch.chdir(scripts)
    expected, files = train_as_rank_0()
    monkeypatch.chdir(tmp_path)
    new_process().open_ahead(files)
    monkeypatch.chdir(scripts)
    assert samples() == expected


def test_truncated_index_leaves_all_files_to_the_script(tmp_path):
    expected, files = train_as_rank_0()
    (index,) = tmp_path.glob("cache/*dataset_sample_index.npy")
    os.truncate(index, index.stat().st_size - 1)
    (data := new_process()).open_ahead(files)
    assert data.files() == ([], {})
    assert samples() == expected


def test_a_part_of_a_file_is_not_taken_for_the_file(tmp_path):
    numpy.save(path := tmp_path / "index.npy", numpy.arange(9))
    whole = numpy.load(path, mmap_mode="r")
    found = data_indexes.files_of([whole, part := whole[1:]])
    assert (found[id(whole)], found.get(id(part))) == (path, None)
