"""The rerun machine, compared with megatron-core's on the same scripted results.

Theirs reduces over WORLD on a GPU, reads the state of its generator, and gets another device by a
restart of the job; a shim stands in for these. A script has the result of the first run, of the
second one in place, and of another device.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import product
from typing import Any

import pytest
import torch

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis
from everstep.trainer.own_loop.rerun.machine import Next, RerunMachine, RerunState
from everstep.trainer.own_loop.rerun.results import LocalBatchResult, StepResult

pytestmark = pytest.mark.chaos

FINE, WRONG, LARGE, LARGER = 2.0, math.nan, 90.0, 95.0
SCRIPTS = [
    script
    for script in product((FINE, WRONG, LARGE), (FINE, WRONG, LARGE, LARGER), (FINE, WRONG, LARGE))
    # What another device computes differs from a reproduced result, or it does not.
    if script[2] in (script[0], FINE)
]
EXITS = {
    # Theirs ends the job; ours goes on within the step, as the comment says.
    Diagnosis.TRANSIENT: 17,  # with the second result
    Diagnosis.PERSISTENT: 17,  # without the device
    Diagnosis.CORRECT: 17,  # as rerun.on_correct_result has it
}
DIAGNOSTICS = {
    Diagnosis.TRANSIENT: "transient_error",
    Diagnosis.PERSISTENT: "persistent_error",
    Diagnosis.CORRECT: "correct_result",
}


@dataclass
class Story:
    """The states in which runs were made, what each run said, and how it ended."""

    states: list[str] = field(default_factory=list)
    statuses: list[str] = field(default_factory=list)
    diagnostic: str | None = None
    exits: list[int] = field(default_factory=list)


def is_wrong(result: float) -> bool:
    return math.isnan(result) or result > 10.0


@pytest.fixture
def device(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """The device on which their machine runs, which a test may change."""
    current = [0]
    monkeypatch.setattr(torch.cuda, "current_device", lambda: current[0])
    monkeypatch.setattr(torch.cuda, "get_rng_state", lambda: None)
    monkeypatch.setattr(torch.cuda, "set_rng_state", lambda _state: None)
    yield current


def theirs(script: tuple[float, float, float], device: list[int]) -> Story:
    from megatron.core import rerun_state_machine as megatron

    story = Story()

    class Shimmed(megatron.RerunStateMachine):  # type: ignore[misc]
        def _reduce_any(self, value: Any) -> Any:
            return tuple(value) if isinstance(value, list) else value

        def _log_validation_error_to_file(self, status: Any, **_: Any) -> None:
            story.statuses.append(status.value)

    machine = Shimmed(mode=megatron.RerunMode.VALIDATE_RESULTS)

    def run(result: float) -> None:
        story.states.append(machine.state.name.lower())
        machine.validate_result(torch.tensor(result), lambda r: is_wrong(r.item()), "loss")

    # It validates nothing in its first iteration.
    while machine.should_run_forward_backward(None):
        run(FINE)
    machine.should_checkpoint_and_exit()
    story.states.clear()
    results = iter(script)
    while machine.should_run_forward_backward(None):
        run(next(results))
    _, is_over, code = machine.should_checkpoint_and_exit()
    if is_over:
        story.exits.append(code)
    if code == megatron.EXIT_CODE_RESUME_TO_DISAMBIGUATE:
        device[0] = 1
        while machine.should_run_forward_backward(None):
            run(script[2])
        story.exits.append(machine.should_checkpoint_and_exit()[2])
    words = {
        "first_rerun_not_reproducible": megatron.RerunDiagnostic.TRANSIENT_ERROR,
        "second_rerun_not_reproducible": megatron.RerunDiagnostic.PERSISTENT_ERROR,
        "second_rerun_reproducible": megatron.RerunDiagnostic.CORRECT_RESULT,
    }
    if story.statuses:
        story.diagnostic = words[story.statuses[-1]].value
    return story


def ours(script: tuple[float, float, float]) -> Story:
    story = Story()
    machine = RerunMachine(RerunConfig(on_correct_result="halt"), replicas=2)
    following = Next.RUN_IN_PLACE
    for result in script[:2]:
        if following is not Next.RUN_IN_PLACE:
            break
        machine.begin()
        story.states.append(machine.state)
        kind = AnomalyKind.NAN if math.isnan(result) else AnomalyKind.SPIKE
        ruling = machine.judge(
            StepResult((result, FINE), result, 1.0), kind if is_wrong(result) else None
        )
        following = ruling.next
        story.statuses += [ruling.status] if ruling.status else []
    if following is Next.RUN_ELSEWHERE:
        machine.begin()
        story.states.append(machine.state)
        mine, others = LocalBatchResult(script[1], 1.0), LocalBatchResult(script[2], 1.0)
        fine = LocalBatchResult(FINE, 1.0)
        ruling = machine.compare([mine, fine], [others, fine])
        story.statuses += [ruling.status] if ruling.status else []
    if ruling.finding is not None:
        story.diagnostic = DIAGNOSTICS[ruling.finding.diagnosis]
        story.exits = [EXITS[ruling.finding.diagnosis]]
    return story


@pytest.mark.parametrize("script", SCRIPTS, ids=str)
def test_both_go_through_the_same_states_to_the_same_diagnosis(
    script: tuple[float, float, float], device: list[int]
) -> None:
    expected, found = theirs(script, device), ours(script)
    if is_wrong(script[0]) and is_wrong(script[1]) and str(script[0]) != str(script[1]):
        # Another wrong result: theirs gives up, and ours looks at that one like at any other.
        assert expected.diagnostic == "transient_error"
        assert found.states == expected.states == [RerunState.INITIAL_RUN, "rerunning_in_place"]
        assert found.diagnostic is None
        return
    assert found.states == expected.states
    assert found.statuses == expected.statuses
    assert found.diagnostic == expected.diagnostic
    # Where theirs needs a restart for another device, it ends the job with 16 first.
    assert found.exits == [code for code in expected.exits if code != 16]
