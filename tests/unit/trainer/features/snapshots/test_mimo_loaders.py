"""The data loaders of a MIMO job continue where they were, with any number of replicas."""

from collections import UserDict
from contextlib import nullcontext
from itertools import islice
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from everstep.trainer.features.snapshots.training_state.mimo_loaders import (
    DealtLoader,
    ReplicaLoaders,
)
from everstep.trainer.features.snapshots.training_state.plain_loaders import with_position


@pytest.fixture(autouse=True)
def world(monkeypatch):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 3)


def loader_of(replica, first=0):
    """A plain loader, whose batches have the numbers that they have in a job of three replicas."""
    return iter(DataLoader(range(first + replica, 900, 3), batch_size=1))


def start(replica, iterable, own=None, others=()):
    loaders, iterator = ReplicaLoaders("", replica), SimpleNamespace(iterable=iterable)
    if own is not None:
        loaders.load(own)
    loaders.values_of_others = ({"loaders": each} for each in others)
    loaders.track((iterator, None, None), is_external=True)
    return loaders, lambda count: [int(each) for each in islice(iterator.iterable, count)]


def test_a_rank_continues_the_loaders_of_other_replicas_and_hands_them_back():
    saved = []
    for replica in range(3):
        loaders, take = start(replica, loader_of(replica))
        assert take(100)[-1] == 297 + replica
        saved.append(loaders.positions())
    # The second of two replicas, in steps of three microbatches: its second one is padding.
    of_all = {replica: loader_of(replica) for replica in range(3)}
    dealt = DealtLoader(of_all, dict.fromkeys(of_all, nullcontext), 3, lambda: (1, [1, 2]))
    loaders, take = start(1, dealt, saved[1], saved)
    assert take(4) == [301, 302, 304, 305]
    assert start(0, loader_of(0), loaders.positions())[1](2) == [306, 309]


def test_a_loader_that_the_script_starts_at_the_consumed_samples_skips_nothing(capsys):
    loaders, take = start(0, loader_of(0))
    take(5)
    assert start(0, loader_of(0, first=15), loaders.positions())[1](2) == [15, 18]
    assert "does not begin with the same batch" in capsys.readouterr().out


@pytest.mark.parametrize("wrap", [lambda x: UserDict(ids=np.array(x)), lambda x: Opaque(x)])
def test_nor_does_one_whose_batches_are_of_another_type(wrap):
    def iterator(first):
        return with_position(iter(DataLoader(range(first, 99), collate_fn=wrap)))

    before, after = iterator(0), iterator(5)
    list(islice(before, 5))
    assert after.restore_state(before.save_state()) is False
    batch = next(after)
    assert (batch.ids if isinstance(batch, Opaque) else batch["ids"].tolist()) == [5]


class Opaque:
    def __init__(self, ids):
        self.ids = ids
