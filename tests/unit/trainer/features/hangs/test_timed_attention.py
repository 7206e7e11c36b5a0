"""Attention measures a GPU only where its work is the same on all replicas."""

import sys
from types import SimpleNamespace

import pytest
import torch

from everstep.trainer.features.hangs.probes.attention import time_attention


class DotProductAttention(torch.nn.Module):
    config = SimpleNamespace(context_parallel_size=1)

    def forward(self, query, **_):
        return query


class TEDotProductAttention(DotProductAttention):
    pass


def timed_lengths(module, lengths, **kwargs):
    timed = []
    time_attention([torch.nn.Sequential(module)], lambda work, _: timed.append(len(work())))
    for length in lengths:
        module(torch.zeros(length), **kwargs)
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


@pytest.mark.parametrize(
    ("context", "packed", "userbuffers", "amounts"),
    [(1, None, None, [1]), (2, None, None, [6]), (1, "packed", None, [6]), (2, None, "ub", [])],
)
def test_the_projection_is_timed_per_token_where_attention_cannot_be(
    monkeypatch, context, packed, userbuffers, amounts
):
    linear = SimpleNamespace(general_gemm=dict)
    monkeypatch.setitem(sys.modules, "transformer_engine.pytorch.module.linear", linear)
    layer, timed = torch.nn.Module(), []
    layer.core_attention, layer.linear_proj = TEDotProductAttention(), torch.nn.Module()
    layer.core_attention.config = SimpleNamespace(context_parallel_size=context)
    # The second matmul is that of an adapter.
    layer.linear_proj.forward = lambda _: [linear.general_gemm(ub=userbuffers) for _ in range(2)]
    time_attention([layer], lambda work, amount: timed.append(amount) or work())
    layer.linear_proj(layer.core_attention(torch.zeros(3, 2, 8), packed_seq_params=packed))
    assert timed == amounts and linear.general_gemm is dict
