"""The evidence in a rank's partial sums, in the first run of a step and in reruns."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.ntp.uneven.comm.partial_sums import LARGE, PartialSums, Trace


def traced(*args: torch.Tensor, again: bool = False) -> Trace:
    sums = PartialSums()
    sums.begin(again)
    for tensor in args:
        sums.gave(tensor)
    return sums.trace()


@settings(deadline=None)
@given(rows=st.integers(1, 600), columns=st.integers(1, 600), data=st.data())
def test_a_first_run_shows_any_row_that_is_wrong(
    rows: int, columns: int, data: st.DataObject
) -> None:
    wrong = torch.ones(rows, columns)
    wrong[data.draw(st.integers(0, rows - 1))] = math.nan
    assert traced(torch.ones(2), wrong).first_not_finite() == 1


@pytest.mark.parametrize("column", range(0, 512, 7))
def test_a_first_run_shows_any_column_that_is_wrong(column: int) -> None:
    right = torch.ones(256, 2, 512)
    wrong = right.clone()
    wrong[..., column] = 2.0
    assert traced(right, wrong).first_difference(traced(right, right)) == 1


@pytest.mark.parametrize("place", range(0, LARGE, 7919))
def test_two_later_runs_show_any_number_that_is_wrong(place: int) -> None:
    right = torch.ones(LARGE // 512, 512)
    wrong = right.clone()
    wrong.view(-1)[place] = 2.0
    later = traced(wrong, again=True)
    assert later.first_difference(traced(right, again=True)) == 0
    assert later.first_difference(traced(wrong, again=True)) is None


def test_a_first_run_is_compared_with_a_later_one() -> None:
    values = torch.randn(512, 512, generator=torch.Generator().manual_seed(0))
    assert traced(values).first_difference(traced(values, again=True)) is None
    assert traced(values * 2).first_difference(traced(values, again=True)) == 0


@pytest.mark.parametrize(
    "tensor",
    [torch.ones(()), torch.ones(0, 64), torch.ones(LARGE), torch.ones(LARGE, 5)],
    ids=["a number", "nothing", "a row", "short rows"],
)
def test_any_tensor_can_be_summed(tensor: torch.Tensor) -> None:
    sums = traced(tensor, again=True)
    assert sums.sums == (tensor.numel(),)
    assert 0 <= sums.samples[0] <= tensor.numel()


@pytest.mark.parametrize(
    "dtype", [torch.bool, torch.int64, torch.float16, torch.bfloat16, torch.float64], ids=str
)
@pytest.mark.parametrize("shape", [(), (0, 64), (LARGE // 64, 64)], ids=str)
def test_the_norm_of_any_tensor_can_be_taken(dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    sums = PartialSums()
    sums.takes_norms = True
    sums.begin(again=True)
    sums.gave(torch.ones(shape, dtype=dtype))
    assert sums.trace().sums == (pytest.approx(math.sqrt(math.prod(shape))),)
