"""The learning rate rises, peaks once, falls to the minimum and depends on the step alone."""

from __future__ import annotations

import math
from dataclasses import replace
from types import SimpleNamespace
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from everstep.trainer.config.schedule import Schedule
from everstep.trainer.config.train import DecayStyle, EndStyle

USUAL = Schedule(peak=1e-3, minimum=1e-4, warmup_steps=10, total_steps=60)


def test_known_points() -> None:
    assert USUAL.rate(0) == pytest.approx(1e-4)
    assert USUAL.rate(4) == pytest.approx(5e-4)
    assert USUAL.rate(9) == pytest.approx(1e-3)
    assert USUAL.rate(34) == pytest.approx((1e-3 + 1e-4) / 2)  # Half way down the cosine.
    assert USUAL.rate(59) == 1e-4
    assert USUAL.rate(1000) == 1e-4


def test_first_step_without_warmup_is_close_to_the_peak() -> None:
    assert replace(USUAL, warmup_steps=0).rate(0) == pytest.approx(1e-3, rel=1e-2)


def test_a_run_shorter_than_its_warmup_still_rises() -> None:
    short = replace(USUAL, total_steps=4)
    assert [short.rate(step) for step in range(4)] == pytest.approx([1e-4, 2e-4, 3e-4, 4e-4])


@given(
    warmup=st.integers(0, 50),
    total=st.integers(1, 200),
    style=st.sampled_from(get_args(DecayStyle)),
    end=st.tuples(st.integers(1, 200), st.sampled_from(get_args(EndStyle))),
)
def test_rises_then_falls_within_bounds(
    warmup: int, total: int, style: DecayStyle, end: tuple[int, EndStyle]
) -> None:
    schedule = Schedule(1e-3, 1e-4, warmup, total, style, min(end[0], total), end[1])
    rates = [schedule.rate(step) for step in range(total + 3)]
    assert all(math.isfinite(each) and 0 < each <= 1e-3 for each in rates)
    turn = max(warmup - 1, 0)
    assert rates[: turn + 1] == sorted(rates[: turn + 1])
    assert rates[turn:] == sorted(rates[turn:], reverse=True)
    if total > warmup and style != "constant":
        assert rates[total - 1] == 1e-4


@pytest.mark.parametrize("style", get_args(DecayStyle))
@pytest.mark.parametrize("end_style", get_args(EndStyle))
@pytest.mark.parametrize("warmup", [0, 7])
def test_curves_are_those_of_megatron(style: DecayStyle, end_style: EndStyle, warmup: int) -> None:
    from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

    group: dict[str, float] = {}
    optimizer = SimpleNamespace(param_groups=[group])
    theirs = OptimizerParamScheduler(
        optimizer, 0.0, 1e-3, 1e-5, warmup, 40, style, 0.0, 0.0, 1, "constant",
        wsd_decay_steps=12, lr_wsd_decay_style=end_style,
    )  # fmt: skip
    ours = Schedule(1e-3, 1e-5, warmup, 40, style, 12, end_style)
    for step in range(39):
        theirs.step(1)
        assert ours.rate(step) == pytest.approx(group["lr"], rel=1e-12)


def test_negative_step_is_refused() -> None:
    with pytest.raises(ValueError, match="step is -1"):
        USUAL.rate(-1)
