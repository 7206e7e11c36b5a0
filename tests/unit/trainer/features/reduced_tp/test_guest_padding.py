"""No loss and no norm of a guest counts its padding."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch.nn.functional import cross_entropy

from everstep.ntp.layout.boxes import Box
from everstep.ntp.padded import padding
from everstep.ntp.padded.guest_routes import Block
from everstep.trainer.base.errors import GuestUnfit
from everstep.trainer.features.reduced_tp.guest_model.logits import PaddedLogits
from everstep.trainer.features.reduced_tp.guest_model.model import PaddedModel
from everstep.trainer.features.reduced_tp.guest_rendezvous import resized_norm

LABELS = torch.tensor([3, 60])
LOGITS = torch.randn(2, 64, generator=torch.Generator().manual_seed(0)).bfloat16()


def plain(labels, logits, **options):
    return cross_entropy(logits.float(), labels, reduction="none", **options)


def z_loss(labels, logits):
    return plain(labels, logits) + 1e-4 * logits.float().logsumexp(-1) ** 2


def smoothed(labels, logits):
    return plain(labels, logits, label_smoothing=1e-3)


def smoothed_with_floor(labels, logits):
    return plain(labels, logits) - 1e-3 * logits.log_softmax(-1).clamp(min=-20).mean(-1)


def capped(labels, logits):
    return plain(labels, 30 * torch.tanh(logits / 30))


@pytest.fixture
def padded():
    return PaddedLogits(real=61, padded=64, rank=1, degree=2)


@pytest.mark.parametrize("loss", [plain, z_loss])
def test_a_loss_that_ignores_masked_columns_is_unchanged(padded, loss):
    torch.testing.assert_close(padded.masking(loss)(LABELS, LOGITS), loss(LABELS, LOGITS[:, :61]))


@pytest.mark.parametrize("loss", [smoothed, smoothed_with_floor, capped])
def test_a_loss_that_counts_masked_columns_is_refused(padded, loss):
    with pytest.raises(GuestUnfit, match="from 61 to 64 at TP2"):
        padded.masking(loss)(LABELS, LOGITS)


def test_the_script_gets_gathered_logits_without_padding_and_no_shards(padded):
    assert torch.equal(padded.for_script(LOGITS), LOGITS[:, :61])
    with pytest.raises(GuestUnfit, match="runtime_gather_output=True"):
        padded.for_script(LOGITS[:, 32:])


def test_any_gradient_in_a_padding_row_is_refused_but_an_overflow_is_not(padded):
    gradient = torch.zeros(32, 4)
    gradient[:29], gradient[30] = 1, torch.nan
    padded.check_gradient(gradient)
    gradient[29, 0] = -1e-30
    with pytest.raises(GuestUnfit, match="outside compute_language_model_loss"):
        padded.check_gradient(gradient)


def test_a_norm_over_padded_heads_is_found():
    def blocks(**sizes):
        return [Block(name, Box((0,), (size,)), (size,)) for name, size in sizes.items()]

    full = [blocks(linear_fc1=42, q_layernorm=24)]
    assert resized_norm(blocks(linear_fc1=44, q_layernorm=24), full) == ""
    assert resized_norm(blocks(linear_fc1=44, q_layernorm=32), full) == "q_layernorm"


def forward_at_tp2(**kwargs):
    """Run a padded MoE model that returns its labels. Returns its inputs and its output."""
    model = PaddedModel(2, guest=None, vocabulary=None)
    model._full = padding.Sizes(3, heads=3, query_groups=3, ffn=42, sequence=15, experts=4)
    model._own = padding.padded(model._full, 2)
    model._args = SimpleNamespace(micro_batch_size=2)
    kwargs["self"] = SimpleNamespace(post_process=True)
    return kwargs, model.forward(Mock(arguments=kwargs, side_effect=lambda: kwargs["labels"]))


def test_the_padding_of_a_sequence_is_masked_and_hidden_from_the_script():
    labels = torch.arange(30).view(2, 15)
    inputs, output = forward_at_tp2(labels=labels)
    assert inputs["loss_mask"].tolist() == [[1] * 15 + [0]] * 2
    assert torch.equal(output, labels)


def test_routers_get_no_padded_pack_of_several_samples():
    with pytest.raises(GuestUnfit, match="routers would not find the padding"):
        forward_at_tp2(labels=torch.arange(30)[None], packed_seq_params=object())
