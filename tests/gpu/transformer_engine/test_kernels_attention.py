"""Transformer Engine's attention and rotary embeddings on the emulator, compared with torch's."""

import pytest
import torch
from torch.nn import functional

from tests.gpu.transformer_engine.attention_inputs import (
    GROUPS,
    HEADS,
    WIDTH,
    attention,
    inputs,
    offsets,
)
from tests.gpu.transformer_engine.kernel_checks import (
    assert_close,
    assert_same_function,
    on_gpu,
    random,
)

BACKENDS = pytest.mark.parametrize("backend", ["fused", "unfused"])


def attend(q, k, v, mask=None):
    """torch's attention for [..., token, head, feature], with the heads joined in the result."""
    q, k, v = (each.transpose(-2, -3) for each in (q, k, v))
    output = functional.scaled_dot_product_attention(q, k, v, mask, enable_gqa=True)
    return output.transpose(-2, -3).flatten(-2)


def causal(length):
    return torch.ones(length, length, dtype=torch.bool).tril()


@BACKENDS
@on_gpu
def test_masks_and_windows(te, backend):
    """With 32 tokens, the unfused backend uses its softmax kernels."""
    for mask_type, window, mask in (
        ("no_mask", None, None),
        ("causal", None, causal(32)),
        ("causal", (3, 0), causal(32).triu(-3)),
        ("no_mask", (2, 5), torch.ones(32, 32, dtype=torch.bool).tril(5).triu(-2)),
    ):
        options = {"attn_mask_type": mask_type, "window_size": window}
        qkv = inputs(2, 32)
        output = attention(te, backend, qkv_format="bshd", **options)(*qkv)
        assert_same_function(output, qkv, lambda *qkv, mask=mask: attend(*qkv, mask))

        qkv = inputs(32, 2)
        output = attention(te, backend, qkv_format="sbhd", **options)(*qkv).transpose(0, 1)
        assert_same_function(
            output, qkv, lambda *qkv, mask=mask: attend(*(x.transpose(0, 1) for x in qkv), mask)
        )


@BACKENDS
@on_gpu
def test_a_batch_with_padding(te, backend):
    is_real = torch.arange(8) < torch.tensor([[8], [5]])
    layer, qkv = attention(te, backend, qkv_format="bshd", attn_mask_type="padding"), inputs(2, 8)
    assert_same_function(
        layer(*qkv, attention_mask=~is_real[:, None, None].cuda()),
        qkv,
        lambda *qkv: attend(*qkv, is_real[:, None, None]) * is_real[..., None],
    )


@on_gpu
def test_fewer_queries_than_keys_align_with_the_last_keys(te):
    layer = attention(te, "fused", qkv_format="bshd", attn_mask_type="causal_bottom_right")
    qkv = inputs(2, 3)[:1] + inputs(2, 8)[1:]
    assert_same_function(layer(*qkv), qkv, lambda *qkv: attend(*qkv, causal(8)[-3:]))


@pytest.mark.parametrize(
    ("backend", "slots"), [("fused", [5, 1, 7]), ("unfused", [5, 1, 7]), ("fused", [8, 4, 8])]
)
@on_gpu
def test_packed_sequences(te, backend, slots):
    lengths = [5, 1, 7]

    def oracle(*qkv):
        outputs = []
        for length, slot, *parts in zip(
            lengths, slots, *(x.split(slots) for x in qkv), strict=True
        ):
            output = attend(*(each[:length] for each in parts), causal(length))
            outputs.append(functional.pad(output, (0, 0, 0, slot - length)))
        return torch.cat(outputs)

    layer = attention(te, backend, qkv_format="thd", attn_mask_type="padding_causal")
    packing = dict.fromkeys(["cu_seqlens_q", "cu_seqlens_kv"], offsets(lengths))
    if slots != lengths:
        packing |= dict.fromkeys(["cu_seqlens_q_padded", "cu_seqlens_kv_padded"], offsets(slots))
    qkv = inputs(sum(slots))
    assert_same_function(layer(*qkv, **packing), qkv, oracle)


@on_gpu
def test_a_learned_bias(te):
    layer = attention(te, "fused", qkv_format="bshd", attn_mask_type="no_mask")
    qkv, bias = inputs(2, 8), random(1, HEADS, 8, 8, dtype=torch.bfloat16)
    output = layer(*qkv, core_attention_bias_type="post_scale_bias", core_attention_bias=bias)
    assert_same_function(output, [*qkv, bias], attend)


@on_gpu
def test_an_attention_sink_is_one_more_key_with_no_value(te):
    def oracle(q, k, v, sink):
        k, v = (functional.pad(each, (0, 0, 0, 0, 0, 1)) for each in (k, v))
        bias = torch.cat([sink.new_zeros(HEADS, 8, 8), sink.view(-1, 1, 1).expand(-1, 8, 1)], 2)
        return attend(q, k, v, bias)

    options = {"qkv_format": "bshd", "attn_mask_type": "no_mask", "softmax_type": "learnable"}
    layer, qkv = attention(te, "fused", **options), inputs(2, 8)
    layer.softmax_offset = torch.nn.Parameter(random(HEADS, dtype=torch.bfloat16).detach())
    assert_same_function(layer(*qkv), [*qkv, layer.softmax_offset], oracle)


@on_gpu
def test_dropout_follows_the_generator_and_is_repeated_in_the_backward_pass(te):
    options = {"qkv_format": "bshd", "attn_mask_type": "no_mask", "attention_dropout": 0.25}
    layer, qkv = attention(te, "fused", **options), inputs(16, WIDTH)
    identity = torch.eye(WIDTH)[:, None].expand(16, -1, GROUPS, -1).contiguous()

    def kept():
        """With the identity as values, the output is the attention weights."""
        weights = layer(*qkv[:2], identity.to(qkv[2])).cpu()
        return weights.unflatten(2, (HEADS, WIDTH)).transpose(1, 2) != 0

    def oracle(q, k, v):
        weights = attend(q, k, identity.double()).unflatten(2, (HEADS, WIDTH)).transpose(1, 2)
        v = v.repeat_interleave(HEADS // GROUPS, 2).transpose(1, 2)
        return (weights * first / 0.75 @ v).transpose(1, 2).flatten(2)

    state = torch.cuda.get_rng_state()
    first, second = kept(), kept()
    assert first.float().mean().item() == pytest.approx(0.75, abs=0.03)
    assert (first & second).float().mean().item() == pytest.approx(0.75**2, abs=0.03)
    torch.cuda.set_rng_state(state)
    assert_same_function(layer(*qkv), qkv, oracle)


def rotated(x, angles, interleaved):
    """Rotate the first six features of [token, ..., feature] as three complex numbers."""
    pairs = x[..., :6].unflatten(-1, (3, 2)) if interleaved else x[..., :6].unflatten(-1, (2, 3)).mT
    rotations = torch.exp(1j * angles.double()).view(len(x), *[1] * (x.dim() - 2), 3)
    pairs = torch.view_as_real(torch.view_as_complex(pairs.contiguous()) * rotations)
    return torch.cat([(pairs if interleaved else pairs.mT).flatten(-2), x[..., 6:]], -1)


@pytest.mark.parametrize("interleaved", [False, True])
@on_gpu
def test_rotary_embeddings(te, interleaved):
    angles = torch.randn(8, 3)
    table = angles.repeat_interleave(2, 1) if interleaved else angles.repeat(1, 2)
    second_of_two = {"cp_size": 2, "cp_rank": 1}
    for qkv_format, positions, options in (
        ("sbhd", [0, 1, 2, 3], {}),
        ("bshd", [0, 1, 2, 3], {}),
        ("sbhd", [0, 1, 6, 7], {"cp_size": 2, "cp_rank": 0}),
        ("thd", [0, 1, 2, 0, 1], {"cu_seqlens": offsets([3, 2])}),
        ("thd", [2, 3, 4, 5, 1, 2], {"cu_seqlens": offsets([8, 4]), **second_of_two}),
    ):
        batch = [] if qkv_format == "thd" else [2]
        x, tokens = random(len(positions), *batch, HEADS, WIDTH), int(qkv_format == "bshd")
        output = te.attention.rope.apply_rotary_pos_emb(
            x.movedim(0, tokens),
            table[:, None, None].cuda(),
            qkv_format,
            interleaved=interleaved,
            fused=True,
            **options,
        ).movedim(tokens, 0)
        assert_same_function(
            output, [x], lambda x, at=positions: rotated(x, angles[at], interleaved)
        )


@on_gpu
def test_context_parallel_ranks_get_a_chunk_from_each_end_of_every_sequence(te):
    kernels, packing = te.cpp_extensions, offsets([8, 4])
    ranks = [kernels.thd_get_partitioned_indices(packing, 12, 2, rank).tolist() for rank in (0, 1)]
    assert ranks == [[0, 1, 6, 7, 8, 11], [2, 3, 4, 5, 9, 10]]

    x = random(12, HEADS, WIDTH)
    by_rank = kernels.thd_sequence_order_to_cp_rank_order(x, packing, 2, 12)
    assert_close(by_rank, x[ranks[0] + ranks[1]])
    assert_close(kernels.thd_cp_rank_order_to_sequence_order(by_rank, packing, 2, 12), x)
