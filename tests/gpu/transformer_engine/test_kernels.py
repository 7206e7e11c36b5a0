"""Transformer Engine's layers compute on the emulator what torch's own operators do."""

import pytest
import torch
from torch.nn import functional

from tests.gpu.transformer_engine.kernel_checks import (
    assert_close,
    assert_same_function,
    on_gpu,
    random,
    randomized,
)

DTYPES = torch.float32, torch.bfloat16


def norm(kind, x, gain, bias=None):
    if kind == "RMSNorm":
        return functional.rms_norm(x, gain.shape, gain, eps=1e-5)
    return functional.layer_norm(x, gain.shape, gain, bias, eps=1e-5)


@on_gpu
def test_linear(te):
    for dtype in DTYPES:
        layer, x = randomized(te.Linear(16, 24, params_dtype=dtype)), random(5, 3, 16, dtype=dtype)
        assert_same_function(layer(x), [x, layer.weight, layer.bias], functional.linear)


@on_gpu
def test_weight_gradients_accumulate_in_float32(te):
    layer = te.Linear(16, 24, params_dtype=torch.bfloat16, fuse_wgrad_accumulation=True)
    layer.weight.main_grad = torch.full((24, 16), torch.nan, device="cuda")
    xs, dys = random(2, 5, 16, dtype=torch.bfloat16), random(2, 5, 24, dtype=torch.bfloat16)
    for index, (x, dy) in enumerate(zip(xs, dys, strict=True)):
        layer(x, is_first_microbatch=index == 0).backward(dy)
    assert_close(layer.weight.main_grad, dys.flatten(0, 1).float().T @ xs.flatten(0, 1).float())


@pytest.mark.parametrize("zero_centered", [False, True])
@pytest.mark.parametrize("kind", ["LayerNorm", "RMSNorm"])
@on_gpu
def test_norms_alone_and_before_a_linear_layer(te, kind, zero_centered):
    def alone(x, gain, *bias):
        return norm(kind, x, gain + zero_centered, *bias)

    def fused(x, *parameters):
        return functional.linear(alone(x, *parameters[:-2]), *parameters[-2:])

    for dtype in DTYPES:
        options = {"zero_centered_gamma": zero_centered, "params_dtype": dtype}
        for layer, oracle in (
            (getattr(te, kind)(16, **options), alone),
            (te.LayerNormLinear(16, 24, normalization=kind, **options), fused),
        ):
            x = random(5, 3, 16, dtype=dtype)
            assert_same_function(randomized(layer)(x), [x, *layer.parameters()], oracle)


def gated(function):
    return lambda x: function(x.chunk(2, -1)[0]) * x.chunk(2, -1)[1]


def gelu(x):
    return functional.gelu(x, approximate="tanh")


def squared_relu(x):
    return x.relu().square()


@on_gpu
def test_activations(te):
    for operation, oracle in (
        (te.ops.GELU, gelu),
        (te.ops.SiLU, functional.silu),
        (te.ops.ReLU, torch.relu),
        (te.ops.SReLU, squared_relu),
        (te.ops.GEGLU, gated(gelu)),
        (te.ops.SwiGLU, gated(functional.silu)),
        (te.ops.ReGLU, gated(torch.relu)),
        (te.ops.SReGLU, gated(squared_relu)),
    ):
        x = random(5, 3, 16)
        assert_same_function(operation()(x), [x], oracle)


@on_gpu
def test_gelu_as_the_epilogue_of_a_matmul(te):
    def oracle(x, gain, shift, weight1, bias1, weight2, bias2):
        hidden = functional.linear(norm("LayerNorm", x, gain, shift), weight1, bias1)
        return functional.linear(gelu(hidden), weight2, bias2)

    layer, x = randomized(te.LayerNormMLP(16, 32)), random(5, 3, 16)
    layer.bias_gelu_nvfusion, layer.gemm_gelu_fusion = False, True
    assert_same_function(layer(x), [x, *layer.parameters()], oracle)


@on_gpu
def test_grouped_linear_with_an_expert_that_gets_no_token(te):
    counts = [3, 0, 5]

    def oracle(x, *parameters):
        return torch.cat(list(map(functional.linear, x.split(counts), parameters, parameters[3:])))

    for dtype in DTYPES:
        layer = randomized(te.GroupedLinear(3, 16, 24, params_dtype=dtype))
        parameters = [getattr(layer, f"{name}{i}") for name in ("weight", "bias") for i in range(3)]
        x = random(8, 16, dtype=dtype)
        assert_same_function(layer(x, counts), [x, *parameters], oracle)


@on_gpu
def test_tokens_are_sorted_by_expert_and_merged_again(te):
    routes = torch.rand(7, 4) < 0.5
    experts, tokens = routes.T.nonzero().T

    def merged(rows, probs):
        return rows.new_zeros(7, 16).index_add(0, tokens, rows * probs[tokens, experts, None])

    x, probs = random(7, 16), random(7, 4)
    rows, row_probs, row_map = te.moe_permute_with_probs(x, probs, routes.cuda(), len(tokens))
    assert_same_function(
        rows * row_probs[:, None],
        [x, probs],
        lambda x, probs: x[tokens] * probs[tokens, experts, None],
    )
    rows, probs = random(len(tokens), 16), random(7, 4)
    assert_same_function(te.moe_unpermute(rows, row_map, probs, x.shape), [rows, probs], merged)


@on_gpu
def test_chunks_of_tokens_are_reordered(te):
    sizes, order, x = [2, 0, 4, 1], [2, 3, 1, 0], random(7, 16)
    output = te.moe_sort_chunks_by_index(x, torch.tensor(sizes).cuda(), torch.tensor(order).cuda())
    assert_same_function(output, [x], lambda x: torch.cat([x.split(sizes)[i] for i in order]))


@pytest.mark.parametrize(("smoothing", "reduction"), [(0.0, "none"), (0.1, "mean")])
@on_gpu
def test_cross_entropy(te, smoothing, reduction):
    logits, targets = random(3, 5, 11), torch.randint(11, (3, 5))
    targets[1, 2] = -100
    assert_same_function(
        te.parallel_cross_entropy(logits, targets.cuda(), smoothing, reduction == "mean").squeeze(),
        [logits],
        lambda logits: functional.cross_entropy(
            logits.mT, targets, label_smoothing=smoothing, reduction=reduction
        ),
    )


@on_gpu
def test_what_is_absent_fails_with_its_name(te):
    with pytest.raises(NotImplementedError, match="has no qgelu"):
        te.ops.QGELU()(random(4, 16))
