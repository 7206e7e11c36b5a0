"""Attention measures a GPU only where its work is the same on all replicas."""

from types import SimpleNamespace

import pytest
import torch

from everstep.trainer.megatron_loop.adapter.steps.attention import around_core_attention


class DotProductAttention(torch.nn.Module):
    config = SimpleNamespace(context_parallel_size=1)

    def forward(self, query, **_):
        return query


class TEDotProductAttention(DotProductAttention):
    pass


def timed_lengths(module, lengths, **named):
    timed = []
    around_core_attention([module], lambda work: timed.append(len(work())))
    for length in lengths:
        module(torch.zeros(length), **named)
    return timed


@pytest.mark.parametrize(
    ("kind", "named", "timed"),
    [
        (TEDotProductAttention, {"attn_mask_type": "causal", "packed_seq_params": None}, [4]),
        (TEDotProductAttention, {"packed_seq_params": object()}, []),
        (TEDotProductAttention, {"attn_mask_type": "padding"}, []),
        (DotProductAttention, {"attn_mask_type": "padding"}, [4]),
    ],
)
def test_kernels_that_skip_tokens_are_not_timed(kind, named, timed):
    assert timed_lengths(kind(), [4], **named) == timed


def test_timing_ends_once_the_length_of_samples_varies():
    assert timed_lengths(DotProductAttention(), [4, 4, 6, 4]) == [4, 4]


def test_an_evaluation_may_have_other_sizes():
    assert timed_lengths(DotProductAttention().eval(), [4, 6]) == [4, 6]
