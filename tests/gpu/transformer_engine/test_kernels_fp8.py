"""The emulator's FP8 kernels agree with Transformer Engine's own Python, and with bfloat16."""

import os

import pytest
import torch

from tests.emulator.forking import call

RECIPES = (
    "DelayedScaling",
    "Float8CurrentScaling",
    "Float8BlockScaling",
    "MXFP8BlockScaling",
    "NVFP4BlockScaling",
)


def random(*shape):
    return torch.randn(*shape, device="cuda", dtype=torch.bfloat16)


def train(recipe, *, has_fp8_weights=False, is_grouped=False):
    """Return a layer after three passes, and the output and gradients of the last."""
    import transformer_engine.pytorch as engine

    torch.manual_seed(0)
    with engine.quantized_model_init(has_fp8_weights, recipe):
        if is_grouped:
            layer = engine.GroupedLinear(3, 256, 160, params_dtype=torch.bfloat16)
        else:
            layer = engine.LayerNormLinear(256, 160, params_dtype=torch.bfloat16)
    for _ in range(3):
        layer.zero_grad()
        x = random(80, 2, 256).requires_grad_()
        with engine.autocast(recipe is not None, recipe=recipe):
            y = layer(x, [32, 128, 0]) if is_grouped else layer(x)
        y.backward(random(*y.shape))
    return layer, (y, x.grad, (layer.weight1 if is_grouped else layer.weight).grad)


def check_layers(name):
    from transformer_engine.common import recipe

    for has_fp8_weights, is_grouped in (False, False), (True, False), (False, True):
        scaling = getattr(recipe, name)()
        _, found = train(scaling, has_fp8_weights=has_fp8_weights, is_grouped=is_grouped)
        for rounded, exact in zip(found, train(None, is_grouped=is_grouped)[1], strict=True):
            # With two or three bits of mantissa, a value is off by 3 to 5% on average, and
            # with FP4's one bit by 10%.
            least, most = (0.1, 0.17) if "FP4" in name else (0.01, 0.08)
            assert least < (rounded - exact).norm() / exact.norm() < most


@pytest.mark.parametrize("name", RECIPES)
def test_layers_in_fp8_differ_from_bfloat16_by_fp8s_rounding(name):
    call(check_layers, name, transformer_engine=True)


def check_delayed_scales():
    from transformer_engine.common.recipe import DelayedScaling

    for algo in "max", "most_recent":
        recipe, states = DelayedScaling(margin=1, amax_history_len=4, amax_compute_algo=algo), []
        for os.environ["NVTE_UNFUSED_FP8_UPDATE"] in "10":
            meta = train(recipe)[0].fp8_meta
            both = meta["scaling_fwd"], meta["scaling_bwd"]
            states.append([(each.scale.cpu(), each.amax_history.cpu()) for each in both])
        torch.testing.assert_close(*states)


def test_delayed_scales_are_those_of_transformer_engines_unfused_update():
    call(check_delayed_scales, transformer_engine=True)


def check_blocks():
    import transformer_engine.pytorch as engine

    from everstep.trainer.tools.emulator.engine import fp8

    x = random(144, 272) * torch.logspace(-3, 3, 272, device="cuda")
    for dimensions in 1, 2:
        for columnwise in False, True:
            usage = {"rowwise": not columnwise, "columnwise": columnwise}
            cast = engine.Float8BlockQuantizer(
                engine.DType.kFloat8E4M3, block_scaling_dim=dimensions, **usage
            )(x)
            assert torch.equal(cast.dequantize(), fp8.values(cast, columnwise=columnwise))
            assert (cast.dequantize() - x).norm() < 0.04 * x.norm()


def test_transformer_engines_python_reads_the_layout_of_blocks_and_scales():
    call(check_blocks, transformer_engine=True)


def check_skipped_cast():
    import transformer_engine.pytorch as engine

    quantizer = engine.MXFP8Quantizer(engine.DType.kFloat8E4M3)
    old, new = random(32, 32), 100 * random(32, 32)
    cast = quantizer(old)
    for skips, expected in (1.0, old), (0.0, new):
        cast.quantize_(new, noop_flag=torch.full((1,), skips, device="cuda"))
        assert torch.equal(cast.dequantize(), quantizer(expected).dequantize())


def test_a_flag_on_the_gpu_skips_a_cast():
    call(check_skipped_cast, transformer_engine=True)
