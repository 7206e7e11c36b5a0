"""The position of an external data loader survives in a snapshot."""

import io
import random
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from enum import Enum
from itertools import islice
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
import torch

from everstep.trainer.features.snapshots.shards.plain_values import from_plain, to_plain
from everstep.trainer.features.snapshots.training_state.external_loaders import (
    READS_PER_STATE,
    ExternalLoaders,
)


class Flexible(dict):
    pass


class Part(NamedTuple):
    shard: str
    offsets: list


class Stage(Enum):
    FILLING = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class State:
    parts: Flexible


def through_a_snapshot(value):
    torch.save(value, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.mark.parametrize(
    "value",
    [
        State(parts=Flexible({("a", 1): Part("a", ["list", (1, [2])])})),
        [OrderedDict(b=1, a=b"\xff"), Counter("aab"), deque([1], 3), {2**100}, Stage.FILLING],
        (
            np.arange(6, dtype="u4").reshape(2, 3).T,
            np.float32(0.5),
            np.array(["ab"]),
            torch.ones(2),
        ),
        random.Random(0).getstate(),
    ],
)
def test_a_state_comes_back_with_its_types(value):
    assert repr(from_plain(through_a_snapshot(to_plain(value)))) == repr(value)


@pytest.mark.parametrize("value", [random.Random(), defaultdict(list), np.array([None]), len])
def test_what_would_not_come_back_is_refused(value):
    with pytest.raises(TypeError, match="A snapshot cannot hold"):
        to_plain({"inner": [value]})


def test_only_classes_of_data_are_made():
    with pytest.raises(TypeError, match="no such data class"):
        from_plain(["object", "builtins:print", "text"])


class Shuffling:
    """Shuffles each epoch with the generator of the process. Its state is not a copy."""

    def __init__(self):
        self.left, self.saves = [], 0

    def __next__(self):
        self.left = self.left or random.sample(range(10), 10)
        return self.left.pop()

    def state_dict(self):
        self.saves += 1
        return self.left

    def load_state_dict(self, state):
        self.left = state


def forever(loader):
    while True:
        yield next(loader)


@pytest.fixture(autouse=True)
def world(monkeypatch):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)


def start(iterable, saved=None):
    loaders, iterator = ExternalLoaders(), SimpleNamespace(iterable=iterable)
    if saved is not None:
        loaders.load(through_a_snapshot(saved))
    loaders.track(([iterator], None, None), is_external=True)
    return loaders, iterator.iterable


@pytest.mark.parametrize("wrap", [lambda loader: loader, forever])
@pytest.mark.parametrize("reads", [1, READS_PER_STATE, 3 * READS_PER_STATE + 15])
def test_a_loader_continues_after_two_recoveries_and_is_rarely_asked(wrap, reads, capsys):
    loaders, batches = start(wrap(loader := Shuffling()))
    assert len([*islice(batches, reads)]) == reads
    assert loader.saves == -(-reads // READS_PER_STATE)
    saved, expected = loaders.positions(), [*islice(batches, 30)]
    loaders, _ = start(wrap(Shuffling()), saved)
    _, batches = start(wrap(Shuffling()), loaders.positions())
    assert [*islice(batches, 30)] == expected
    assert not capsys.readouterr().out


def test_a_state_that_cannot_be_saved_stops_no_training(capsys):
    loader = Shuffling()
    loader.state_dict = object
    loaders, batches = start(loader)
    assert sorted(islice(batches, 10)) == [*range(10)]
    assert capsys.readouterr().out.count("state cannot be saved: TypeError") == 1
    assert loaders.positions()["positions"] == [(None, 0)]


def test_a_loader_that_has_begun_or_is_one_of_several_is_not_restored(capsys):
    started = Shuffling()
    started._iterator = iter(())
    start(SimpleNamespace(_dataloader=started))
    start((lambda first, second: (yield))(Shuffling(), Shuffling()))
    assert capsys.readouterr().out.count("has no state that everstep can restore") == 2


def test_the_state_of_another_number_of_ranks_is_not_restored(capsys):
    loaders, batches = start(Shuffling())
    next(batches)
    start(loader := Shuffling(), loaders.positions() | {"ranks": 4})
    assert not loader.left
    assert "state was saved with 4 ranks" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("methods", "is_lost"),
    [
        ({}, False),
        ({"save_state": int, "restore_state": int}, False),
        ({"save_state": int}, True),
        ({"save_state": object, "restore_state": int}, True),
    ],
)
def test_a_position_that_only_a_checkpoint_keeps_is_noticed(methods, is_lost):
    loaders, batches = start(type("Loader", (), {"__next__": int, **methods})())
    next(batches)
    assert loaders.lacks_savable_position == is_lost
