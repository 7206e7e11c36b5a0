"""Transformer Engine's own communication, between two emulated GPUs.

Each rank computes its part, and compares it with that part of the result on one GPU.
"""

import pytest
import torch
import torch.distributed as dist
from torch.nn import functional

from tests.gpu.transformer_engine.attention_inputs import attention, inputs, offsets
from tests.gpu.transformer_engine.kernel_checks import assert_close, on_two_gpus, random


@pytest.mark.parametrize("communication", ["p2p", "all_gather", "a2a"])
@on_two_gpus
def test_context_parallel_attention(te, communication):
    def compare(qkv, slots, **options):
        packing = options.pop("packing", {})
        own = te.cpp_extensions.thd_get_partitioned_indices(
            offsets(slots), sum(slots), 2, dist.get_rank()
        )
        layer = attention(te, "fused", **options)
        whole = layer(*qkv, **packing)
        grad = torch.randn(whole.shape).to(whole)
        whole.backward(grad)

        layer.set_context_parallel_group(
            dist.group.WORLD, [0, 1], torch.cuda.Stream(), communication
        )
        parts = [each.detach()[own].requires_grad_() for each in qkv]
        output = layer(*parts, **packing)
        # With p2p, Transformer Engine allocates offsets on its second stream, reads them on the
        # first in the backward pass, and frees them without `record_stream`. The retained graph
        # keeps them until the comparisons below have waited for the GPU.
        output.backward(grad[own], retain_graph=True)
        assert_close(output, whole[own])
        for part, each in zip(parts, qkv, strict=True):
            assert_close(part.grad, each.grad[own])

    compare(inputs(16, 2), [16], qkv_format="sbhd", attn_mask_type="causal")
    slots = [12, 4, 8]
    for lengths in slots, [11, 1, 6]:
        packing = {
            **dict.fromkeys(["cu_seqlens_q", "cu_seqlens_kv"], offsets(lengths)),
            **dict.fromkeys(["cu_seqlens_q_padded", "cu_seqlens_kv_padded"], offsets(slots)),
            **dict.fromkeys(["max_seqlen_q", "max_seqlen_kv"], max(slots)),
        }
        options = {"qkv_format": "thd", "attn_mask_type": "padding_causal"}
        compare(inputs(sum(slots)), slots, packing=packing, **options)


@on_two_gpus
def test_cross_entropy_over_a_split_vocabulary(te):
    logits, targets = random(3, 5, 12), torch.randint(12, (3, 5)).cuda()
    expected = functional.cross_entropy(logits.mT, targets, label_smoothing=0.1, reduction="none")
    expected.sum().backward()

    part = logits.detach().chunk(2, -1)[dist.get_rank()].requires_grad_()
    losses = te.parallel_cross_entropy(part, targets, 0.1, dist_process_group=dist.group.WORLD)
    losses.sum().backward()
    assert_close(losses, expected)
    assert_close(part.grad, logits.grad.chunk(2, -1)[dist.get_rank()])
