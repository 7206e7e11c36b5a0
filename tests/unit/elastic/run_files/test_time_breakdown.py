"""The time breakdown assigns every second of a run to the right state."""

from __future__ import annotations

from statistics import median
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from journals import typed

from benchmarks.lib.breakdowns import time_breakdown_of
from everstep.elastic.run_files.running_median import RunningMedian
from everstep.elastic.run_files.time_breakdown import State

Entries = list[dict[str, Any]]


def plan(at: float, generation: int, **kwargs: Any) -> dict[str, Any]:
    fields = {"redone": False, "redone_samples": 0, "throughput": 1.0}
    return {"event": "plan", "at": at, "generation": generation, **fields, **kwargs}


def phases(generation: int, **done: float) -> Entries:
    return [
        {"event": "phase_done", "at": at, "generation": generation, "phase": phase, "done_at": at}
        for phase, at in done.items()
    ]


def failure(at: float, detected_at: float, **kwargs: Any) -> dict[str, Any]:
    fields = {"id": "node0/0#1", "kind": "process_exit", "member": "node0/0#1", "placed": True}
    return {
        "event": "failure", "at": detected_at, "fault_at": at, "detected_at": detected_at,
        **fields, **kwargs,
    }  # fmt: skip


def steps(generation: int, first: int, *times: float) -> Entries:
    return [
        {"step": first + number, "generation": generation, "at": at, "seconds": 1.0}
        for number, at in enumerate(times)
    ]


def finish(at: float, outcome: str = "completed") -> dict[str, Any]:
    return {"event": "finish", "at": at, "outcome": outcome}


START = [plan(100.0, 1), *phases(1, rebuild=101.0, reshard=102.0, resume=103.0)]


def spent(journal: Entries, lines: Entries) -> dict[str, float]:
    """The seconds in all states that have any."""
    found = time_breakdown_of(list(map(typed, journal)), lines).seconds()
    assert sum(found.values()) == pytest.approx(journal[-1]["at"] - journal[0]["at"])
    return {state: seconds for state, seconds in found.items() if seconds > 1e-9}


def test_steps_up_to_the_median_are_productive() -> None:
    lines = steps(1, 0, 104.0, 105.0, 106.0, 108.0, 109.0)
    found = spent([*START, finish(109.5)], lines)
    assert found == {
        State.STARTUP: 3.0,
        State.PRODUCTIVE: pytest.approx(5.0, rel=0.01),
        State.SLOW: pytest.approx(1.0, rel=0.05),
        State.CHECKPOINT: 0.5,
    }


RECOVERY = [
    failure(106.5, 106.6),
    {"event": "quiesce", "at": 106.7, "urgent": True},
    *phases(2, quiesce=107.0),
    plan(107.1, 2, redone=True, redone_samples=8, throughput=0.875),
    *phases(2, rebuild=107.4, reshard=107.6, resume=107.7),
]


def test_a_recovery_is_divided_into_its_parts() -> None:
    lines = [*steps(1, 0, 104.0, 105.0, 106.0), *steps(2, 3, 108.2, 109.4)]
    time_breakdown = time_breakdown_of(list(map(typed, [*START, *RECOVERY, finish(109.4)])), lines)
    found = {
        state: round(each, 2) for state, each in time_breakdown.seconds().items() if each > 0.01
    }
    assert found == {
        State.STARTUP: 3.0,
        # The failure came half a second into a step.
        State.REDO: 0.5,
        State.DETECT: 0.1,
        State.QUIESCE: 0.4,
        State.PLAN: 0.1,
        State.REBUILD: 0.3,
        State.RESHARD: 0.2,
        State.RESUME: 0.1,
        State.PRODUCTIVE: pytest.approx(4.5, abs=0.05),
        State.DEGRADED: pytest.approx(0.2, abs=0.05),
    }
    (recovery,) = time_breakdown.recoveries
    assert recovery.total == pytest.approx(1.2)
    assert [each.id for each in recovery.failures] == ["node0/0#1"]


def test_a_step_that_is_finished_before_a_pause_is_work() -> None:
    pause = [
        {"event": "quiesce", "at": 105.5, "urgent": False},
        *phases(2, quiesce=106.2),
        plan(106.3, 2),
        *phases(2, rebuild=106.5, reshard=106.6, resume=106.7),
    ]
    lines = [*steps(1, 0, 104.0, 105.0, 106.0), *steps(2, 3, 107.7)]
    found = spent([*START, *pause, finish(107.7)], lines)
    assert found[State.QUIESCE] == pytest.approx(0.2)
    assert State.REDO not in found
    assert found[State.PRODUCTIVE] == pytest.approx(4.0, rel=0.01)


def test_steps_that_were_discarded_are_redone() -> None:
    back = {"event": "taken_back", "at": 107.1, "generation": 2, "step": 1, "steps": 2}
    lines = [*steps(1, 0, 104.0), *steps(2, 1, 108.7, 109.7)]
    # The lines of the steps that were taken back are gone.
    lost = [*START, *RECOVERY, back, finish(109.7)]
    assert sum(spent(lost, lines).values()) == pytest.approx(9.7)
    live = [*steps(1, 0, 104.0, 105.0, 106.0), *steps(2, 1, 108.7, 109.7)]
    time_breakdown = time_breakdown_of([], [])
    for entry in sorted([*lost, *live], key=lambda entry: entry["at"]):
        time_breakdown.add(typed(entry))
    assert time_breakdown.seconds()[State.REDO] == pytest.approx(2.0 + 0.5, abs=0.05)


def test_a_save_that_training_waits_for_is_its_own() -> None:
    save = {"event": "checkpoint", "at": 106.0, "step": 1, "generation": 1, "blocked_seconds": 0.25}
    lines = steps(1, 0, 104.0, 105.0, 106.25)
    lines[2]["save_seconds"] = 0.25
    found = spent([*START, save, finish(106.25)], lines)
    assert found[State.CHECKPOINT] == 0.25
    assert found[State.PRODUCTIVE] == pytest.approx(3.0, rel=0.01)


def test_between_an_end_and_the_next_start_the_job_is_halted() -> None:
    again = [
        {"event": "restart", "at": 200.0},
        plan(201.0, 1),
        *phases(1, resume=203.0),
        finish(205.0),
    ]
    lines = [*steps(1, 0, 104.0, 105.0), *steps(1, 2, 204.0, 205.0)]
    killed = spent([*START, *again], lines)
    assert (killed[State.HALTED], killed[State.STARTUP]) == (95.0, 6.0)
    ended = spent([*START, finish(105.0, "halted"), *again], lines)
    assert (ended[State.HALTED], ended[State.STARTUP]) == (95.0, 6.0)


TIMES = st.floats(100.0, 200.0)
ANY = st.one_of(
    st.builds(plan, TIMES, st.integers(1, 5), throughput=st.sampled_from([1.0, 0.5])),
    st.builds(failure, TIMES, TIMES, placed=st.booleans()),
    st.builds(lambda at: {"event": "quiesce", "at": at, "urgent": True}, TIMES),
    st.builds(
        lambda at, phase: phases(1, **{phase: at})[0],
        TIMES,
        st.sampled_from(["quiesce", "rebuild", "reshard", "resume"]),
    ),
    st.builds(lambda at, step: steps(1, step, at)[0], TIMES, st.integers(0, 30)),
    st.builds(
        lambda at, step: {"event": "taken_back", "at": at, "step": step}, TIMES, st.integers(0, 30)
    ),
    st.builds(
        lambda at, step: {"event": "checkpoint", "at": at, "step": step, "blocked_seconds": 0.5},
        TIMES,
        st.integers(0, 30),
    ),
    st.builds(lambda at: {"event": "restart", "at": at}, TIMES),
)


@given(st.lists(ANY, max_size=40), st.booleans())
@settings(derandomize=True, deadline=None, max_examples=500)
def test_all_states_add_up_to_the_wall_clock(entries: Entries, in_order: bool) -> None:
    time_breakdown = time_breakdown_of([], [])
    time_breakdown.add(typed(plan(100.0, 1)))
    for entry in sorted(entries, key=lambda entry: entry["at"]) if in_order else entries:
        time_breakdown.add(typed(entry))
    now = time_breakdown.seconds(250.0)
    assert sum(now.values()) == pytest.approx(150.0)
    assert min(now.values()) > -1e-9
    time_breakdown.add(typed(finish(300.0)))
    assert sum(time_breakdown.seconds().values()) == pytest.approx(200.0)


@given(st.lists(st.floats(0.001, 1000.0), min_size=1, max_size=200))
@settings(derandomize=True, deadline=None)
def test_the_median_is_right_within_a_hundredth(durations: list[float]) -> None:
    running = RunningMedian()
    for duration in durations:
        running.add(duration)
    middle = sorted(durations)[(len(durations) - 1) // 2]
    assert running.value == pytest.approx(middle, rel=0.01)
    assert len(durations) % 2 == 0 or middle == median(durations)


def test_the_start_counts_from_the_launch_and_validation_is_not_slow() -> None:
    lines = steps(1, 0, 104.0, 105.0, 110.0, 111.0)
    lines[2]["valid_seconds"] = 4.0
    found = spent([{"event": "start", "at": 90.0}, *START, finish(111.0)], lines)
    assert (found[State.STARTUP], found[State.VALIDATION]) == (13.0, 4.0)
    assert found[State.PRODUCTIVE] == pytest.approx(4.0, rel=0.01)
