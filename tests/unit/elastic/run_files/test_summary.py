"""The summary follows from journal and steps alone."""

from __future__ import annotations

from typing import Any

import pytest
from journals import summary_of

from everstep.elastic.run_files.time_breakdown import State

PLAN = {
    "event": "plan",
    "at": 9.0,
    "lost_steps": 0,
    "redone": False,
    "redone_samples": 0,
    "action": "CONTINUE",
    "reason": "start",
}


def plan(generation: int, **changes: Any) -> dict[str, Any]:
    return PLAN | {"generation": generation} | changes


def failure(**changes: Any) -> dict[str, Any]:
    return {
        "event": "failure",
        "id": "node0/1#1",
        "kind": "process_exit",
        "severity": "transient",
        "device": "node0/1",
        "member": "node0/1#1",
        "signals": [],
        "same_as": [],
        "at_step": 2,
        "phase": "running",
        "fault_phase": "backward",
        "fault_at": 12.0,
        "detected_at": 12.25,
        "at": 12.25,
        "generation": 1,
        "placed": True,
        "evidence": "killed",
    } | changes


def step(number: int, seconds: float = 1.0, weights_digest: str | None = None) -> dict[str, Any]:
    return {
        "step": number,
        "generation": 1,
        "loss": 3.0 - number,
        "weights_digest": weights_digest,
        "seconds": seconds,
        "at": float(number),
    }


def resumed(generation: int, at: float) -> dict[str, Any]:
    return {"event": "resumed", "generation": generation, "step": 0, "at": at}


def test_an_empty_run_has_a_summary_that_claims_nothing() -> None:
    assert summary_of("job", [], [], "interrupted") == {
        "job": "job",
        "committed_steps": 0,
        "lost_steps": 0,
        "restored_steps": 0,
        "restores": [],
        "redone_steps": 0,
        "redone_samples": 0,
        "skipped_updates": 0,
        "anomalies": [],
        "generations": 0,
        "failures": [],
        "hangs": [],
        "final_loss": None,
        "goodput": None,
        "steadiness": None,
        "ledger_goodput": None,
        "ledger": dict.fromkeys(State, 0.0),
        "outcome": "interrupted",
        "loop": "megatron",
        "first_step": None,
        "script_errors": [],
        "incidents": [],
    }


def test_a_failure_is_answered_by_the_next_plan_and_over_with_its_first_step() -> None:
    journal = [
        plan(1),
        resumed(1, 10.0),
        failure(),
        plan(2, action="REDUCE_TP", reason="slot 1", redone=True, redone_samples=5),
        resumed(2, 13.5),
    ]
    steps = [step(0), step(1), step(2, seconds=2.5)]
    summary = summary_of("job", journal, steps, "completed")
    assert summary["failures"] == [
        {
            "id": "node0/1#1",
            "kind": "process_exit",
            "device": "node0/1",
            "at_step": 2,
            "phase": "backward",
            "action": "REDUCE_TP",
            "detect_seconds": 0.25,
            "recover_seconds": 1.5,
            "reason": "slot 1",
            "log": [],
            "after": None,
            "line": f"process_exit of node0/1 in step 2: {failure()['evidence']}; then REDUCE_TP "
            "in 1.5 s",
        }
    ]
    assert (summary["redone_steps"], summary["lost_steps"], summary["generations"]) == (1, 0, 2)
    assert summary["redone_samples"] == 5
    assert summary["final_loss"] == 1.0


def test_a_failure_without_an_injected_fault_is_timed_from_its_detection() -> None:
    journal = [plan(1), failure(fault_at=None, fault_phase=None), plan(2), resumed(2, 14.25)]
    (entry,) = summary_of("job", journal, [step(2)], "completed")["failures"]
    assert (entry["phase"], entry["detect_seconds"], entry["recover_seconds"]) == (
        "running",
        None,
        2.0,
    )


@pytest.mark.parametrize(
    ("journal", "reason"),
    [
        ([plan(1), resumed(1, 10.0), failure()], "killed"),
        ([plan(1), failure(placed=False), plan(2), resumed(2, 15.0)], "start"),
    ],
)
def test_a_failure_that_nothing_answered_or_nobody_missed_has_no_recovery(
    journal: list[dict[str, Any]], reason: str
) -> None:
    (entry,) = summary_of("job", journal, [step(0)], "halted")["failures"]
    assert entry["recover_seconds"] is None and entry["reason"] == reason


@pytest.mark.parametrize("tier", ["shared", "memory", "initial"])
def test_a_return_to_an_older_state_says_where_that_was(tier: str) -> None:
    restored = {"event": "restored", "generation": 2, "step": 4, "at": 12.0, "tier": tier}
    summary = summary_of("job", [plan(2, at=10.5), restored], [step(4)], "completed")
    assert summary["restores"] == [{"step": 3, "tier": tier, "seconds": 1.5, "reason": "start"}]


def test_an_overtaken_generation_does_not_end_the_recovery() -> None:
    journal = [plan(1), failure(), plan(2), failure(id="node0/2#1", generation=2), plan(3)]
    summary = summary_of("job", [*journal, resumed(3, 15.0)], [step(2)], "completed")
    assert [entry["recover_seconds"] for entry in summary["failures"]] == [3.0, 3.0]


@pytest.mark.parametrize(
    ("seconds", "goodput"), [([1.0] * 4, 1.0), ([1.0, 1.0, 1.0, 5.0], 0.5), ([0.0], None)]
)
def test_goodput_is_the_time_at_the_median_over_the_time_it_took(
    seconds: list[float], goodput: float | None
) -> None:
    steps = [step(i, seconds=each) for i, each in enumerate(seconds)]
    assert summary_of("job", [], steps, "completed")["goodput"] == goodput


def test_steps_without_an_update_are_counted() -> None:
    journal = [plan(1), *({"event": "non_finite", "at": 12.0, "step": number} for number in (1, 2))]
    steps = [step(number) for number in range(4)]
    assert summary_of("job", journal, steps, "completed")["skipped_updates"] == 2
