"""Documents become samples as in Megatron's GPTDataset, and each appears once in an epoch."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from data_sets import numbered, write_set
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from everstep.ntp.layout.ranges import Range
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.token_file import open_tokens
from everstep.trainer.own_loop.data.documents import Documents


def documents(prefix: str, seq_length: int, cache: Path | None = None) -> Documents:
    file = open_tokens(prefix)
    return Documents(file, Range(0, len(file.lengths)), seq_length, key=5, cache=cache)


@settings(
    max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(
    lengths=st.lists(st.integers(0, 20), min_size=1, max_size=30),
    seq_length=st.integers(1, 12),
    data=st.data(),
)
def test_samples_are_those_of_megatron(
    tmp_path: Path, lengths: list[int], seq_length: int, data: st.DataObject
) -> None:
    """Megatron's own index of samples, for documents in the same order, cuts at the same tokens."""
    from megatron.core.datasets import helpers

    if sum(lengths) <= seq_length:
        return
    every = numbered(lengths)
    ours = documents(write_set(tmp_path / "set", every), seq_length)
    order = np.array(data.draw(st.permutations(range(len(lengths)))))
    table = ours.table_of(order)
    index = helpers.build_sample_idx(
        np.array(lengths, np.int32), order.astype(np.int32), seq_length, 1, sum(lengths), True, 1
    )
    assert len(index) - 1 == ours.samples
    stream = [token for number in order for token in every[number]]
    starts = np.cumsum([0, *(lengths[number] for number in order)])
    for number in range(ours.samples):
        place, offset = index[number]
        begin = int(starts[place]) + int(offset)
        expected = stream[begin : begin + seq_length + 1]
        assert ours.cut(table, number * seq_length).tolist() == expected


def test_an_epoch_has_each_sample_once(tmp_path: Path) -> None:
    lengths = [7, 1, 0, 12, 5, 9]
    ours = documents(write_set(tmp_path / "set", numbered(lengths)), 4)
    epochs = []
    for epoch in range(3):
        found = [
            ours.sample(epoch * ours.samples + place).tolist() for place in range(ours.samples)
        ]
        # The last token of a sample is the first one of another.
        inputs = [token for sample in found for token in sample[:-1]]
        assert len(inputs) == len(set(inputs)) == ours.samples * 4
        epochs.append(found)
    assert epochs[0] != epochs[1] != epochs[2]


def test_tables_in_a_folder_are_shared_and_whole(tmp_path: Path) -> None:
    prefix = write_set(tmp_path / "set", numbered([7, 1, 0, 12, 5, 9]))
    cache = tmp_path / "cache" / "new"
    in_memory = documents(prefix, 4)
    first, second = documents(prefix, 4, cache), documents(prefix, 4, cache)
    for number in range(3 * in_memory.samples):
        expected = in_memory.sample(number).tolist()
        assert first.sample(number).tolist() == second.sample(number).tolist() == expected
    assert [path.suffix for path in cache.iterdir()] == [".npy"] * 3


def test_trouble_with_the_folder_of_tables_costs_only_memory(tmp_path: Path) -> None:
    prefix = write_set(tmp_path / "set", numbered([7, 1, 0, 12, 5, 9]))
    cache = tmp_path / "cache"
    cache.mkdir()
    expected = documents(prefix, 4).sample(3).tolist()
    assert documents(prefix, 4, cache).sample(3).tolist() == expected
    (table,) = cache.iterdir()
    table.write_bytes(b"torn")
    assert documents(prefix, 4, cache).sample(3).tolist() == expected
    assert documents(prefix, 4, Path("/proc/no/such")).sample(3).tolist() == expected


def test_too_few_tokens_are_refused(tmp_path: Path) -> None:
    prefix = write_set(tmp_path / "set", numbered([2, 2]))
    with pytest.raises(DataError, match=r"have 4 tokens, but one sample needs seq_length \+ 1 = 5"):
        documents(prefix, 4)
