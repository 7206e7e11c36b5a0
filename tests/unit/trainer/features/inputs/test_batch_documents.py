"""`everstep data batch` against the tokens of stock Megatron's data sets."""

import shutil
from types import SimpleNamespace

import pytest
import torch
from megatron.core.datasets.blended_megatron_dataset_builder import BlendedMegatronDatasetBuilder
from megatron.core.datasets.gpt_dataset import GPTDataset, GPTDatasetConfig

from everstep.trainer.features.inputs.batch_log import Position, write_position
from everstep.trainer.features.inputs.batches.recorder import describe
from tests.megatron.support.documents import show_batch, shown_samples, write_datasets

IN_ORDER = type("MegatronPretrainingSampler", (), {"__module__": "megatron.training"})()


@pytest.fixture
def datasets(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    return write_datasets(tmp_path)


def build(prefixes, weights=None, size=100, cache=None):
    config = GPTDatasetConfig(
        random_seed=1,
        sequence_length=8,
        blend=([*prefixes], weights),
        split="1,0,0",
        path_to_cache=cache and str(cache),
        tokenizer=SimpleNamespace(unique_identifiers={}, vocab_size=100, eod=0, pad=-1),
        reset_position_ids=False,
        reset_attention_mask=False,
        eod_mask_loss=False,
    )
    return BlendedMegatronDatasetBuilder(GPTDataset, [size, 0, 0], lambda: True, config).build()[0]


def record(run_dir, dataset, sampler=IN_ORDER):
    data = describe(dataset, sampler)
    write_position(run_dir, Position(5, 0, 50, data.file_name), data)


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize(
    ("count", "weights", "size"),
    [(1, None, 100), (2, [0.7, 0.3], 100), (2, None, 100), (2, None, None)],
    ids=["two epochs", "weighted", "by size", "exhaustive"],
)
def test_the_passages_are_megatrons_tokens(tmp_path, datasets, count, weights, size, is_cached):
    stock = build([*datasets][:count], weights, size, tmp_path / "cache" if is_cached else None)
    record(tmp_path, stock)
    expected = [[*stock[n]["tokens"].tolist(), stock[n]["labels"][-1]] for n in range(50, 100)]
    assert shown_samples(tmp_path, 7, datasets) == expected


def test_the_text_has_shares_and_excerpts(tmp_path, datasets):
    record(tmp_path, build(datasets, [0.7, 0.3]))
    lines = show_batch(tmp_path, 6, "--documents=1", "--tokenizer=byte").stdout.splitlines()
    assert lines[:2] == ["Iteration 6 reads samples 0 to 49.", f"{tmp_path}/web: 35 samples (70%)"]
    _, number, _, _, excerpt = lines[2].split()
    document = datasets[f"{tmp_path}/web"][int(number[:-1])]
    assert excerpt[1:-1].replace("\\", "") in bytes(document.tolist()).decode()


def test_each_refusal_says_why(tmp_path, datasets):
    def refusal(iteration=6):
        shown = show_batch(tmp_path, iteration)
        assert shown.exit_code == 2
        return shown.stderr

    assert "has no record of its batches" in refusal()
    record(tmp_path, stock := build(datasets, [0.5, 0.5], cache=tmp_path / "cache"))
    assert "only from iteration 6 on" in refusal(5)
    assert "has only 100" in refusal(8)
    shutil.rmtree(tmp_path / "cache")
    assert "dataset_index.npy cannot be read" in refusal()
    record(tmp_path, stock, torch.utils.data.RandomSampler(stock))
    assert "the sampler is a RandomSampler" in refusal()
    record(tmp_path, torch.utils.data.Subset(stock, [0]))
    assert "samples 0 to 49" in refusal()
    assert "the data set is a Subset" in refusal()
