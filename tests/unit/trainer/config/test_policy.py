"""Deadlines contradict neither themselves nor each other, and follow what was observed."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from everstep.elastic.config.health import HealthConfig
from everstep.health.policy import progress_deadline

PROPERTY = settings(derandomize=True, deadline=None, max_examples=100)
DEFAULTS = HealthConfig()

durations = st.lists(st.floats(0, 1e6), min_size=1, max_size=30)
limits = st.floats(1e-3, 1e4)


@pytest.mark.parametrize("value", [0.0, -1.0, float("nan"), float("inf")])
@pytest.mark.parametrize(
    "name",
    [
        name
        for name, field in HealthConfig.model_fields.items()
        if type(field.default) in (int, float) and name not in ("max_recoveries", "max_restarts")
    ],
)
def test_every_setting_is_positive_and_finite(name: str, value: float) -> None:
    with pytest.raises(ValidationError) as caught:
        HealthConfig(**{name: value})  # type: ignore[arg-type]
    assert [error["loc"] for error in caught.value.errors()] == [(name,)]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"heartbeat_timeout_seconds": 2.0, "heartbeat_seconds": 1.0},
            r"heartbeat_timeout_seconds: The value 2 must be above 2 x heartbeat_seconds \(2\)",
        ),
        (
            {"progress_initial_seconds": 9.0, "progress_floor_seconds": 10.0},
            r"progress_initial_seconds: The value 9 must be at least progress_floor_seconds \(10\)",
        ),
        (
            {"quarantine_max_seconds": 59.0, "quarantine_seconds": 60.0},
            r"quarantine_max_seconds: The value 59 must be at least quarantine_seconds \(60\)",
        ),
    ],
)
def test_a_configuration_refuses_deadlines_that_contradict_each_other(
    change: dict[str, float], message: str
) -> None:
    with pytest.raises(ValidationError, match=f"health.{message}"):
        HealthConfig(**change)


def test_a_factor_below_one_is_refused() -> None:
    with pytest.raises(ValidationError, match=r"progress_factor\n.*greater than or equal to 1"):
        HealthConfig(progress_factor=0.5)


def test_a_pause_may_take_a_collective_longer_than_a_stop_after_a_failure() -> None:
    config = HealthConfig(collective_timeout_seconds=7.0, quiesce_timeout_seconds=12.0)
    assert config.pause_timeout_seconds == 19.0


@PROPERTY
@given(durations, limits, st.floats(1, 100))
def test_no_duration_that_was_observed_exceeds_the_deadline(
    durations: list[float], floor: float, factor: float
) -> None:
    config = HealthConfig(
        progress_floor_seconds=floor, progress_factor=factor, progress_initial_seconds=floor
    )
    deadline = progress_deadline(config, durations).seconds
    assert deadline >= floor
    assert all(factor * duration <= deadline for duration in durations)
    # And it is no longer than one of these asks for.
    assert deadline in {floor, *(factor * duration for duration in durations)}


@PROPERTY
@given(durations, durations)
def test_the_deadline_never_falls_when_more_or_longer_durations_are_observed(
    shorter: list[float], more: list[float]
) -> None:
    deadline = progress_deadline(DEFAULTS, shorter).seconds
    assert progress_deadline(DEFAULTS, [*shorter, *more]).seconds >= deadline
    longer = [a + b for a, b in zip(shorter, more, strict=False)] + shorter[len(more) :]
    assert progress_deadline(DEFAULTS, longer).seconds >= deadline


@pytest.mark.parametrize(
    ("durations", "seconds", "basis"),
    [
        ((), 3600.0, "initial value, no duration measured yet"),
        (
            (0.5, 1.5),
            30.0,
            "the minimum, as it exceeds 5 x 1.5 s, the longest of the last 2 durations",
        ),
        ((8.0, 3.0, 1.0), 40.0, "5 x 8 s, the longest of the last 3 durations"),
    ],
)
def test_a_deadline_says_where_it_comes_from(
    durations: tuple[float, ...], seconds: float, basis: str
) -> None:
    deadline = progress_deadline(DEFAULTS, durations)
    assert (deadline.seconds, deadline.basis) == (seconds, basis)
