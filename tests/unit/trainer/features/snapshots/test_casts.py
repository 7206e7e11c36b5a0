"""The comparison of weights with their masters is right even if a script moves either."""

from types import SimpleNamespace

import pytest
import torch

from everstep.trainer.features.snapshots.training_state import casts
from everstep.trainer.tools.emulator import casts as emulated


class Weights:
    """A master and its cast, which are compared as for a snapshot."""

    def __init__(self):
        self.master = torch.linspace(1, 2, 9)
        self.cast = self.master.bfloat16()
        self.reads = 0
        self._comparison = casts.Comparison(self._pairs, self._counted_places)

    def is_edited(self):
        self._comparison.launch()
        return self._comparison.has_found_edit(self._places())

    def _pairs(self):
        return [(self.master.detach(), self.cast.detach())]

    def _places(self):
        return [self.master.data_ptr(), self.cast.data_ptr()]

    def _counted_places(self):
        self.reads += 1
        return self._places()


@pytest.fixture
def weights(monkeypatch):
    def copies(tensors, _):
        copied = {name: it.clone() for name, it in tensors.items()}
        return SimpleNamespace(result=lambda: copied)

    monkeypatch.setattr(casts.Table, "launch", emulated.launch)
    monkeypatch.setattr(casts, "HostCopies", copies)
    monkeypatch.setattr(casts, "stream_for", str)
    monkeypatch.setattr(casts, "unmappings", lambda: 0)
    made = Weights()
    assert not made.is_edited()
    return made


def test_an_edit_is_found_without_reading_an_address_in_the_training_thread(weights):
    assert not weights.is_edited()
    weights.cast.data[8] = 0
    assert weights.is_edited()
    assert weights.reads == 1


@pytest.mark.parametrize("name", ["master", "cast"])
def test_an_edit_that_replaces_the_memory_is_found_by_the_same_snapshot(weights, name):
    tensor = getattr(weights, name)
    tensor.data = tensor.clamp(max=1.5)
    assert weights.is_edited()


def test_the_memory_that_a_weight_has_left_is_not_taken_for_an_edit(weights):
    weights.master *= 2
    weights.cast.data = weights.master.bfloat16()
    assert not weights.is_edited()
    assert not weights.is_edited()
    weights.cast[0] = 0
    assert weights.is_edited()


@pytest.mark.parametrize("count", [1, None])
def test_no_kernel_reads_an_old_address_that_may_be_unmapped(weights, monkeypatch, count):
    read = []
    monkeypatch.setattr(casts.Table, "launch", lambda it: read.append(it.pairs[0][0].data_ptr()))
    monkeypatch.setattr(casts, "unmappings", lambda: count)
    weights.master.data = weights.master.clone()
    weights.is_edited()
    assert read == [weights.master.data_ptr()]


def test_weights_that_cannot_be_compared_count_as_edited(weights, monkeypatch, capsys):
    def fail(_):
        raise RuntimeError("Failed to find C compiler")

    monkeypatch.setattr(casts.Table, "launch", fail)
    assert weights.is_edited()
    assert "Failed to find C compiler" in capsys.readouterr().out
