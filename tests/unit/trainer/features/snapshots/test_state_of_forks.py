"""State beyond stock Megatron's is found, survives a snapshot, or is reported."""

import io
from collections import deque
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import everstep
from everstep.trainer.base.errors import StateChanged
from everstep.trainer.features.snapshots.added_state import additions, checkpoint_code
from everstep.trainer.features.snapshots.own_state import OwnState, take_parts
from everstep.trainer.features.snapshots.shards import checksums


class Holder:
    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Rank:
    def __init__(self):
        self.reasons = []
        self.own = OwnState(self.reasons.append)

    def restart(self):
        contents = {}, {}
        self.own.add_to(*contents)
        torch.save(contents, file := io.BytesIO())
        self.own.close()
        self.own = OwnState(self.reasons.append)
        parts = take_parts(*torch.load(io.BytesIO(file.getvalue()), weights_only=True))
        self.own.resume_from(parts)
        return parts

    def move(self, old, new):
        self.own.find(old)
        parts = self.restart()
        self.own.load(self.own.outdated(lambda: new))
        assert not self.reasons
        return parts


@pytest.fixture
def rank():
    yield (made := Rank())
    made.own.close()


@pytest.mark.parametrize(
    ("given", "error", "words"),
    [
        ((Holder(), "ema"), TypeError, "needs a name first"),
        (("ema", {}), TypeError, "dict, which has no method state_dict"),
        (("ema", Holder), TypeError, "is the class Holder"),
        (("taken", Holder()), ValueError, "already registered as 'taken'"),
    ],
)
def test_register_state_rejects_bad_arguments(rank, given, error, words):
    everstep.register_state("taken", Holder())
    with pytest.raises(error, match=words):
        everstep.register_state(*given)


def test_state_waits_through_several_recoveries_for_its_registration(rank):
    everstep.register_state("norm", old := nn.BatchNorm1d(2))
    old(torch.randn(4, 2))
    for _ in range(2):
        rank.restart()
        rank.own.training_begins()
    everstep.register_state("norm", new := nn.BatchNorm1d(2))
    new(torch.randn(4, 2))
    rank.restart()
    everstep.register_state("norm", last := nn.BatchNorm1d(2))
    assert last.num_batches_tracked == 2


def test_registered_state_is_loaded_again_only_if_it_was_overwritten(rank):
    everstep.register_state("losses", Holder(deque([1.0], 3)))
    rank.restart()
    everstep.register_state("losses", new := Holder())
    assert not rank.own.outdated(dict)
    new.state.clear()
    rank.own.load(rank.own.outdated(dict))
    assert new.state == deque([1.0])


def test_state_that_cannot_be_copied_is_reported_and_spares_the_rest(rank):
    everstep.register_state("file", Holder({"log": io.StringIO()}))
    everstep.register_state("count", Holder(1))
    assert list(rank.restart()) == ["the registered state 'count'"]
    assert (
        "'file' cannot be copied (TypeError: A snapshot cannot hold a StringIO" in rank.reasons[0]
    )


def test_an_error_in_load_state_dict_gives_the_recovery_up(rank):
    everstep.register_state("layer", nn.Linear(2, 2))
    rank.restart()
    with pytest.raises(StateChanged, match="loading the registered state 'layer' raised"):
        everstep.register_state("layer", nn.Linear(3, 3))


def with_hooks(count):
    def save(module, state, prefix, _):
        state.update({f"{prefix}count": module.count, f"{prefix}alias": module.weight.t()})

    layer = nn.Linear(2, 2)
    layer.count = count
    layer.register_state_dict_post_hook(save)
    layer.register_load_state_dict_pre_hook(lambda it, got, *_: setattr(it, "count", got["count"]))
    return layer, additions.of_modules({"layer": layer, "plain": nn.Linear(2, 2)}, has_fsdp=False)


def test_entries_from_a_modules_hook_are_kept_without_its_weights(rank):
    (_, old), (layer, new) = with_hooks(5), with_hooks(0)
    ((_, tensors),) = rank.move(old, new).values()
    assert (layer.count, tensors) == (5, [])


class Sharded(nn.Module):
    def __init__(self, value):
        super().__init__()
        self.scale = torch.full((2,), value)

    def sharded_state_dict(self, metadata):
        return {"scale": SimpleNamespace(data=self.scale, replica_id=0)}


def test_a_tensor_that_only_the_sharded_state_dict_has_is_kept(rank, monkeypatch):
    monkeypatch.setattr("megatron.core.parallel_state.get_data_parallel_group", lambda **_: None)
    modules = Sharded(3.0), Sharded(0.0)
    rank.move(*(additions.of_modules({"layer": it}, has_fsdp=False) for it in modules))
    assert modules[1].scale.tolist() == [3, 3]


class Clipping(torch.optim.Adam):
    limit = 0.0

    def state_dict(self):
        return super().state_dict() | {"limit": self.limit}

    def load_state_dict(self, state):
        self.limit = state["limit"]
        super().load_state_dict(state)


def in_a_chain(kind):
    inner = kind([weight := nn.Parameter(torch.ones(2))])
    weight.grad = torch.ones(2)
    inner.step()
    leaf = SimpleNamespace(optimizer=inner, state_dict=lambda: {"optimizer": inner.state_dict()})
    outer = SimpleNamespace(chained_optimizers=[leaf], state_dict=lambda: [leaf.state_dict()])
    return inner, additions.of_optimizer(outer)


def test_a_stock_optimizer_adds_nothing(rank):
    assert not rank.move(in_a_chain(torch.optim.Adam)[1], {})


def test_entries_of_an_inner_optimizer_and_its_groups_are_kept(rank):
    (first, old), (second, new) = in_a_chain(Clipping), in_a_chain(Clipping)
    first.limit, first.state["updates"], first.param_groups[0]["norms"] = 2.5, 7, [{"mean": 1}]
    assert len(rank.move(old, new)) == 2
    assert (second.limit, second.state["updates"]) == (2.5, 7)
    assert second.param_groups[0]["norms"] == [{"mean": 1}]


def generate_state_dict(args, ema, detector):
    state_dict = {"tokens": args.samples * args.length}
    if args.ema:
        state_dict["ema"] = ema.state_dict()
    state_dict.update(spikes=detector.history)
    return state_dict


def load_checkpoint(args, state_dict):
    args.finetune = False
    args.phase = state_dict["args"].phase
    return 0, 0, state_dict["tokens"]


@pytest.mark.parametrize("has_ema", [False, True])
def test_a_forks_source_shows_the_entries_that_its_flags_turn_on(has_ema):
    source = checkpoint_code.source_of(generate_state_dict)
    found = checkpoint_code.written_entries(source, {"ema": has_ema})
    assert found == {"tokens": False, "spikes": True} | ({"ema": True} if has_ema else {})


def test_a_forks_source_shows_what_a_load_restores_and_returns():
    source = checkpoint_code.source_of(load_checkpoint)
    assert checkpoint_code.restored_arguments(source) == {"phase"}
    assert checkpoint_code.results_of(source) == 3


def test_checksums_detect_swaps_and_paired_sign_flips(monkeypatch):
    monkeypatch.setattr(checksums, "PIECE", 2)
    rows = [1, 2, 3, 4], [2, 1, 3, 4], [3, 4, 1, 2], [-1, -2, 3, 4], [1, 2, 3, 4.000001], []
    words = {str(row): torch.tensor(row).float().view(torch.int32) for row in rows}
    assert len(set(checksums.weighted_sums(words).values())) == len(rows)
