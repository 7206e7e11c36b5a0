"""The bound covers the ways in which NVIDIA's kernels round, and little more."""

import math

import numpy
import pytest

from everstep.trainer.features.numerics.judging.product_proof import OUTPUTS, Accumulator, excess

BFLOAT16 = OUTPUTS["bfloat16"]
COUNTS = 64, 1024, 8192, 32768


def unit_of(value, bits):
    return 2.0 ** (math.frexp(value)[1] - 1 - bits)


def in_bfloat16(value):
    return round(value / unit_of(value, 7)) * unit_of(value, 7)


def tensor_core(terms, bits, width):
    """Each instruction aligns its terms and the sum so far to the largest, and truncates all."""
    total = 0.0
    for first in range(0, len(terms), width):
        parts = numpy.append(terms[first : first + width], total)
        unit = unit_of(abs(parts).max(), bits)
        total = numpy.trunc(parts / unit).sum() * unit
        total = math.trunc(total / unit_of(total, bits)) * unit_of(total, bits)
    return total


def sums(count):
    normal = numpy.random.default_rng(count).normal(size=(2, count))
    mixed = normal[0] * normal[1]
    half = numpy.arange(count) < count // 2
    one_large = numpy.append(2.0**13, numpy.full(count - 1, 0.99))
    return mixed, abs(mixed), mixed**5, numpy.where(half, 1.01, -1.0), one_large


@pytest.mark.parametrize("count", COUNTS)
def test_pieces_that_are_added_in_bfloat16_stay_within_the_bound(count):
    for terms in sums(count):
        for pieces in {min(it, count // 64) for it in (1, 2, 5, 16, 64, 256)}:
            found = 0.0
            for piece in numpy.array_split(terms, pieces):
                found = in_bfloat16(found + in_bfloat16(tensor_core(piece, 23, 8)))
            assert excess(found, terms, Accumulator.WIDE, BFLOAT16) < 0.75


@pytest.mark.parametrize("count", COUNTS)
def test_the_13_bits_of_fp8_accumulators_stay_within_the_bound(count):
    for terms in sums(count):
        for order in terms, terms[::-1]:
            fast = in_bfloat16(tensor_core(order, 13, 32))
            assert excess(fast, terms, Accumulator.FAST_FP8, BFLOAT16) < 0.75
        split = sum(tensor_core(terms[at : at + 256], 13, 32) for at in range(0, count, 256))
        assert excess(split, terms, Accumulator.SPLIT_FP8, OUTPUTS["float32"]) < 0.75


def test_a_fast_accumulator_would_fail_the_bound_of_a_split_one():
    terms = sums(8192)[-1]
    assert excess(tensor_core(terms, 13, 32), terms, Accumulator.SPLIT_FP8, BFLOAT16) > 1


@pytest.mark.parametrize(
    ("accumulator", "elements"),
    [(Accumulator.WIDE, 1.1), (Accumulator.SPLIT_FP8, 4), (Accumulator.FAST_FP8, 7)],
)
def test_an_error_of_a_few_typical_elements_is_a_proof(accumulator, elements):
    terms = sums(8192)[0]
    assert excess(terms.sum() + elements * math.sqrt(8192), terms, accumulator, BFLOAT16) > 1


@pytest.mark.parametrize("found", [math.nan, math.inf])
def test_a_result_that_is_not_finite_is_a_proof_only_if_the_terms_cannot_explain_it(found):
    def is_proof(terms, output):
        return excess(found, numpy.array(terms), Accumulator.WIDE, OUTPUTS[output]) > 1

    assert is_proof([1.0, 2.0], "float16")
    assert is_proof([7e4, -7e4], "bfloat16")
    assert not is_proof([7e4, -7e4], "float16")
    assert not is_proof([3e38, -3e38], "bfloat16")
    assert not is_proof([1.0, math.nan], "bfloat16")
    assert not is_proof([1.0, math.inf], "float32")


@pytest.mark.parametrize(("output", "term"), [("float16", 2e-8), ("bfloat16", 1e-39)])
def test_an_underflow_is_no_proof(output, term):
    assert excess(0.0, numpy.array([term]), Accumulator.WIDE, OUTPUTS[output]) < 1


def test_padding_does_not_loosen_the_bound():
    terms = sums(64)[0]
    plain, padded = (
        excess(0.0, it, Accumulator.FAST_FP8, BFLOAT16)
        for it in (terms, numpy.pad(terms, (0, 8192)))
    )
    assert padded == pytest.approx(plain)
