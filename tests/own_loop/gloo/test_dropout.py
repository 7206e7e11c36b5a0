"""Dropout is applied where stock Megatron applies it, with its scaling and random masks."""

from itertools import combinations
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import stock
import torch
from dense import relative_difference
from families import SIZES, model
from test_models import job
from test_models_beside_megatron import megatrons

from everstep.ntp.uneven.model import attention, dropout
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.measure import EXACT, whole_slot
from everstep.ntp.uneven.model.sequences import Sequences
from everstep.ntp.uneven.model.slot import Slot
from everstep.trainer.own_loop.data.permutation import key_of
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of

pytestmark = pytest.mark.chaos

RATES = {"hidden_dropout": 0.2, "attention_dropout": 0.3}
SAMPLES, LENGTH = 3, 96


def beside_megatron_rank(_rank):
    """Our masks, and how far Megatron's losses and gradients are from ours with these masks."""
    sizes = SIZES | RATES | {"add_bias_linear": True, "hidden_size": 96}
    defined, masks = definition_of(request_of(job(model(sizes)))), {}
    ours = build_chunk(defined, EXACT, whole_slot(defined)).double()
    tensors = tensors_of(ours)
    torch.manual_seed(0)
    for key, each in tensors.items():
        each.data.normal_(float("norm" in key), 0.2)

    def noted(values, rate, *hashed, dropped=dropout.dropped):
        masks[len(masks)] = rate, dropped(torch.ones_like(values), rate, *hashed) != 0
        return dropped(values, rate, *hashed)

    inputs, labels = torch.randint(256, (2, SAMPLES, LENGTH))
    ours.slot.sequences = Sequences(keys=[key_of(each) for each in range(SAMPLES)])
    with patch.object(dropout, "dropped", noted), patch.object(attention, "dropped", noted):
        losses = ours(inputs, None, None, labels=labels)
    losses.sum().backward()
    left = list(masks.values())

    def with_our_mask(values, p, *_, **__):
        rate, kept = left.pop(0)
        assert (rate, kept.shape) == (p, values.shape)
        return values * kept / (1 - p)

    theirs = megatrons(defined).double()
    stock.take_weights(theirs, tensors)
    future = torch.ones(1, 1, LENGTH, LENGTH).triu(1).bool()
    with patch.object(torch.nn.functional, "dropout", with_our_mask):
        wanted = theirs(inputs, torch.arange(LENGTH)[None], future, labels=labels)
    wanted.sum().backward()
    assert not left
    name = "embedding.word_embeddings.weight"
    pairs = (losses, wanted), (tensors[name].grad, theirs.get_parameter(name).grad)
    return list(masks.values()), max(relative_difference(*each) for each in pairs)


@pytest.fixture(scope="module")
def found(cluster):
    return cluster.run(beside_megatron_rank, 1)[0]


def test_with_the_same_masks_megatron_computes_the_same(found):
    masks, difference = found
    assert len(masks) == 1 + 2 * 3 and difference < 1e-5


def test_masks_have_their_rate_and_are_independent(found):
    def is_noise(values):
        return abs(values.mean()) < 4.5 / values.numel() ** 0.5

    masks = [(kept.double() - 1 + rate) / (rate * (1 - rate)) ** 0.5 for rate, kept in found[0]]
    for mask in masks:
        assert is_noise(mask)
        # Neighbours among samples, positions, channels and heads, and the corners of squares.
        differences = [
            mask.narrow(d, 1, n - 1) * mask.narrow(d, 0, n - 1) for d, n in enumerate(mask.shape)
        ]
        differences += [each[..., ::2] * each[..., 1::2] for each in differences[:-1]]
        assert all(map(is_noise, differences))
    assert all(is_noise(a * b) for a, b in combinations(masks, 2) if a.shape == b.shape)


def test_the_masks_of_a_running_job_never_change():
    def mixed(bits):
        bits = (bits ^ bits >> 16) * 0x85EBCA6B % 2**32
        bits = (bits ^ bits >> 13) * 0xC2B2AE35 % 2**32
        return bits ^ bits >> 16

    def is_kept(key, site, position, channel):
        row = mixed(((mixed(position + 1) ^ key % 2**32) + site * 0x9E3779B9) % 2**32)
        bits = (row ^ mixed(channel + 1)) * 0x85EBCA6B % 2**32
        return ((bits ^ bits >> 16) * 0xC2B2AE35 + 2**31) % 2**32 >= 2**30

    keys, config = [key_of(1), key_of(2)], SimpleNamespace(hidden_dropout=0.25, sequence_parallel=0)
    slot = Slot({}, None, sequences=Sequences(keys=keys))
    kept = dropout.hidden_dropout(slot, config, 7, torch.ones(5, 2, 9)).bool()
    assert kept.tolist() == [
        [[is_kept(k, 7, p, c) for c in range(9)] for k in keys] for p in range(5)
    ]
