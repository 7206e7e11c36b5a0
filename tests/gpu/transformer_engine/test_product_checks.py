"""The check of matrix products, on Transformer Engine's own layers."""

import math
import sys
from importlib import import_module
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

from everstep.trainer.features.numerics.products import elements, operands, products
from everstep.trainer.tools.selftest.gpu_check.products import (
    RECIPES,
    checking,
    train_layer,
    try_recipe,
)
from tests.emulator.forking import call
from tests.emulator.trace import SYNCHRONIZE, traced

SHAPE = 64, 160, 96


def on_gpu(check, *arguments):
    return call(with_engine, check, *arguments, transformer_engine=True)


def with_engine(check, *arguments):
    import_module("transformer_engine.pytorch")
    torch.manual_seed(0)
    return check(*arguments)


def matrix_unit(spoil):
    """Passes each result of the emulator's matrix unit to `spoil`, with its number."""
    gemm = import_module("everstep.trainer.tools.emulator.engine.gemm")
    numbers, sound = iter(range(sys.maxsize)), gemm._product

    def multiply(*arguments):
        result = sound(*arguments)
        if arguments[2].numel():  # An expert without tokens launches no kernel.
            spoil(next(numbers), result)
        return result

    return patch.object(gemm, "_product", multiply)


def random(*shape):
    return torch.randn(*shape, device="cuda", dtype=torch.bfloat16)


def multiply(a, b, **options):
    gemm = import_module("transformer_engine.pytorch.cpp_extensions.gemm")
    return gemm.general_gemm(a, b, **{"out_dtype": torch.bfloat16, **options})[0]


def check_recipes():
    for name in RECIPES:
        trial = try_recipe(name, [SHAPE])
        # Three kinds of values, two microbatches, three products, and one matrix or two experts.
        assert trial.checked == 3 * 2 * 3 * (1 + 2), name
        assert 0 < trial.largest_excess < 0.5, name
        assert trial.finds_error, name


def test_all_products_of_each_recipe_are_checked_and_only_a_planted_error_is_proven():
    on_gpu(check_recipes)


def check_each_product():
    for name in "bfloat16", "FP8 with block scaling", "MXFP8":
        for wrong in range(18):
            value = (1e3, math.inf, math.nan)[wrong % 4 % 3]

            def spoil(number, result, wrong=wrong, value=value):
                if number == wrong:
                    result.view(-1)[777:778].fill_(value)

            with matrix_unit(spoil), checking() as check:
                train_layer(name, SHAPE)
                train_layer(name, SHAPE, is_grouped=True)
                assert len(check.wait_for_proofs()) == 1, (name, wrong)


def test_one_wrong_element_in_any_product_gives_exactly_one_proof():
    on_gpu(check_each_product)


def count_proven_flips():
    chance, proven = Random(0), 0
    for _ in range(35):
        wrong, place, bit = chance.randrange(6), chance.random(), chance.randrange(23, 31)

        def flip(number, result, wrong=wrong, place=place, bit=bit):
            if number == wrong:
                result.view(-1).view(torch.int32)[int(place * result.numel())].bitwise_xor_(
                    1 << bit
                )

        with matrix_unit(flip), checking() as check:
            train_layer("bfloat16", SHAPE)
            proven += len(check.wait_for_proofs())
    return proven


def test_at_least_30_of_35_flips_of_an_exponent_are_proven():
    assert on_gpu(count_proven_flips) >= 30


def check_many():
    """The wrong product is among hundreds, of which some have operands that are not finite."""

    def spoil(number, result):
        if number == 40:
            result[3, 5:6] += 100

    with matrix_unit(spoil), checking() as check:
        for number in range(100):
            a, b = random(32, 16 + number), random(8, 16 + number)
            if number % 3 == 2:
                (a if number % 2 else b)[0].fill_(math.nan if number % 5 else math.inf)
            result = multiply(a, b)
            if number == 40:
                expected = float(result[3, 5]), float(a[5].double() @ b[3].double())
        (proof,) = check.wait_for_proofs()
    assert (proof.wrong, proof.right) == pytest.approx(expected)
    assert proof.operation == "a product of bfloat16 matrices for a layer's output"


def test_a_proof_has_both_values_and_no_nan_in_other_operands_hides_it():
    on_gpu(check_many)


def check_tiles():
    def spoil(_, result):
        result[::16, ::16] += 1e3

    with patch.multiple(elements, COPY_BYTES=4096, MOST_COLUMNS=128):
        for name in RECIPES:
            with checking() as check:
                train_layer(name, (320, 288, 416), lambda it: it**3)
                assert (check.wait_for_proofs(), check.findings.count) == ([], 6)
            with matrix_unit(spoil), checking() as check:
                train_layer(name, (320, 288, 416))
                assert len(check.wait_for_proofs()) >= 4


def test_a_product_that_is_too_large_to_copy_is_checked_in_part():
    on_gpu(check_tiles)


def check_copies():
    import transformer_engine.pytorch as engine

    quantizer = engine.Float8CurrentScalingQuantizer(engine.DType.kFloat8E4M3, "cuda")
    a, b = quantizer(random(32, 32)), quantizer(random(32, 32))
    for stale in a, b:
        stale._transpose.copy_(stale._transpose.flip(0))
    with checking() as check:
        for layout in "TN", "NN", "NT":
            multiply(a, b, layout=layout)
        assert (check.wait_for_proofs(), check.findings.count) == ([], 3)
        with patch("torch.cuda.get_device_capability", return_value=(10, 0)):
            multiply(a, b, layout="NN")
        assert check.findings.count == 3


def test_an_fp8_operand_whose_copies_differ_is_read_as_the_kernel_reads_it():
    on_gpu(check_copies)


def check_swizzled():
    import transformer_engine.pytorch as engine

    tensor = engine.MXFP8Quantizer(engine.DType.kFloat8E4M3)(random(160, 288) ** 5)
    read = [operands.operand_of(tensor, by_columns=it).values(slice(None)) for it in (False, True)]
    for scales in tensor._rowwise_scale_inv, tensor._columnwise_scale_inv.T:
        row, block = (it.flatten() for it in torch.meshgrid(*map(torch.arange, scales.shape)))
        tile = row // 128 * (scales.shape[1] // 4) + block // 4
        place = tile * 512 + row % 32 * 16 + row % 128 // 32 * 4 + block % 4
        stored = scales if scales.is_contiguous() else scales.T
        stored.view(-1)[place.cuda()] = scales.clone().flatten()
    tensor._with_gemm_swizzled_scales = True
    for by_columns, expected in zip((False, True), read, strict=True):
        assert (
            operands.operand_of(tensor, by_columns=by_columns).values(slice(None)).equal(expected)
        )


def test_mxfp8_scales_are_read_in_the_layout_of_cublas():
    on_gpu(check_swizzled)


def check_unbounded():
    a, b = random(32, 32), random(32, 32)
    with matrix_unit(lambda _, result: result.add_(100)), checking() as check:
        multiply(a.float(), b.float(), out_dtype=torch.float32)
        multiply(a.T, b)
        multiply(a, b[:0])
        multiply(a, b, gelu=True)
        multiply(a, b, alpha=2.0)
        multiply(a, b, bias=random(32), out_dtype=torch.float32)
        multiply(a, b, out=random(32, 32), accumulate=True, beta=0.5)
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            multiply(a, b)
        assert check.findings.count == 0
        multiply(a, b)
        assert len(check.wait_for_proofs()) == 1

    extension = sys.modules["transformer_engine_torch"]
    kernel = extension.generic_gemm
    extension.generic_gemm = lambda *args, **named: kernel(*args, **named)
    with checking() as check:
        multiply(a, b)
    assert check.findings.count == 0


def test_products_without_a_bound_and_a_scripts_own_kernel_are_left_alone():
    on_gpu(check_unbounded)


def run_steps(count, share=0.01):
    """Returns the check and the steps of its proofs, after steps of 20 products."""
    steps, a = [], random(16, 16)
    check = products.Products(SimpleNamespace(share=share, report=lambda it: steps.append(it.step)))
    for step in range(count):
        with check.sampled(step):
            for _ in range(20):
                multiply(a, a)
        torch.cuda.synchronize()
    assert not hasattr(sys.modules["transformer_engine_torch"].generic_gemm, "kernel")
    return check, steps


def check_sample():
    with matrix_unit(lambda _, result: result.add_(100)):
        check, steps = run_steps(12)
        assert (check.findings.count, steps) == (4, [2, 4, 7, 10])
        assert run_steps(4, share=0.0)[0].findings.count == 0
        with patch("torch.cuda.mem_get_info", return_value=(100 << 20, 80 << 30)):
            with patch.object(products, "say") as say:
                assert run_steps(6)[0].findings.count == 0
            say.assert_called_once()
        with patch.object(elements, "worst_element", side_effect=torch.OutOfMemoryError) as failing:
            assert run_steps(6)[1] == []
        assert failing.call_count == 1


def test_every_third_step_has_a_check_unless_that_is_off_lacks_memory_or_has_failed():
    on_gpu(check_sample)


def test_small_products_are_sampled_by_their_work():
    assert products.checks_per_step(0.01, 1000, 1e13) == 10
    assert products.checks_per_step(0.01, 100_000, 1e10) == 5
    assert products.checks_per_step(0.1, 50, 1e6) == 3.5


def check_waits():
    def waits(name):
        with traced() as operators:
            train_layer(name, SHAPE)
            train_layer(name, SHAPE, is_grouped=True)
        return operators.count(SYNCHRONIZE)

    for name in RECIPES:
        waits(name)
        plain = waits(name)
        with checking() as check:
            assert waits(name) == plain, name
            with traced() as operators:
                check.findings.send(0)
                check.findings.proofs(waits=False)
            assert operators and SYNCHRONIZE not in operators


def test_the_check_never_waits_for_the_gpu():
    on_gpu(check_waits)


def check_streams():
    with matrix_unit(lambda number, it: it.add_(100 * (number == 4))), checking() as check:
        for stream in [torch.cuda.Stream(), torch.cuda.Stream()] * 4:
            with torch.cuda.stream(stream):
                multiply(random(32, 32), random(32, 32))
        assert len(check.wait_for_proofs()) == 1


def test_products_on_other_streams_are_checked_without_a_race():
    on_gpu(check_streams)


def count_healthy():
    chance, count = Random(0), 0
    while count < 10_000:
        shape = [64 * chance.randint(1, 3) for _ in range(3)]
        power, scale = chance.choice([1, 2, 5]), 10.0 ** chance.randint(-20, 20)
        name = chance.choice([*RECIPES])
        with checking() as check:
            train_layer(name, shape, lambda it: it**power * scale, is_grouped=count % 4 > 0)  # noqa: B023
            assert check.wait_for_proofs() == [], (name, shape, power, scale)
        assert check.findings.count
        count += check.findings.count


@pytest.mark.chaos
def test_10000_healthy_products_of_any_magnitude_give_no_proof():
    on_gpu(count_healthy)
