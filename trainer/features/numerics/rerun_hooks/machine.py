"""Passes the results of Megatron's rerun state machine and weight hash check on to everstep.

Megatron validates results and reruns a step in place as usual. Only where Megatron would exit does
everstep's handler, a `Judge`, take over.
"""

from __future__ import annotations

import math
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol

from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call


class Finding(Enum):
    """The outcome of the rerun state machine's checks of a step, which is the same on all ranks."""

    PASSED = auto()
    """Megatron's rerun state machine rejected no result."""
    TOLERATED = auto()
    """A check that is not fatal rejected a result."""
    TRANSIENT = auto()
    """A result was rejected, and the in-place rerun gave a different result."""
    REPEATED = auto()
    """A result was rejected, and the in-place rerun gave the same result."""


class Checked(NamedTuple):
    """The outcome (`finding`) of the rerun state machine's checks of a `step`.

    `rejected` is the kind of anomaly if this rank rejected a result.
    """

    step: int
    finding: Finding
    rejected: AnomalyKind | None


class Judge(Protocol):
    """The handler of NaNs, spikes and weight mismatches that Megatron's checks detect.

    If a method returns, Megatron continues.
    """

    def step_checked(self, checked: Checked) -> None:
        """Handle the outcome of a step's NaN and spike checks, before its optimizer step."""

    def weights_differ(self, step: int, sound_before: int) -> None:
        """Handle a weight mismatch between data-parallel replicas, found after `step`.

        The weights were last known to be equal at the start of step `sound_before`.
        """


class RerunMachine:
    """The hooks into Megatron's rerun state machine.

    `is_recovery` says that the job has run before. `repeated` is a step whose rerun must be free
    of the GPU errors that Megatron injects.
    """

    def __init__(self, judge: Judge, is_recovery: bool, repeated: int | None) -> None:
        from megatron.core import rerun_state_machine as megatron

        self._judge = judge
        self._is_recovery = is_recovery
        self._repeated = repeated
        self._megatron = megatron
        self._step: int | None = None
        self._runs = 0

    def train_step(self, call: Call) -> Any:
        if self._step is None and self._is_recovery:
            # Megatron checks nothing in the first step of a process, but the job is past its first.
            self._megatron.get_rerun_state_machine().first_iteration_complete = True
        self._step = library.current().iteration(call)
        self._runs = 0
        return call()

    def count_run(self, call: Call) -> Any:
        runs = call()
        self._runs += bool(runs)
        return runs

    def decide_exit(self, call: Call) -> Any:
        machine = call.arguments["self"]
        megatron = self._megatron
        if self._step is None or machine.get_mode() != megatron.RerunMode.VALIDATE_RESULTS:
            return call()
        # Megatron itself handles a checkpoint that a job under torchrun left for a rerun.
        is_megatrons = "RERUNNING" in machine.state.name and "CHECKPOINT" in machine.state.name
        decided = _, should_exit, code = call()
        if is_megatrons:
            return decided
        if not should_exit:
            finding = Finding.TOLERATED if self._runs > 1 else Finding.PASSED
        elif code == megatron.EXIT_CODE_RESUME_TO_DISAMBIGUATE:
            finding = Finding.REPEATED
        else:
            finding = Finding.TRANSIENT
        is_cause = machine.checkpoint_requested if finding is Finding.REPEATED else self._runs > 1
        rejected = _kind_of(machine) if is_cause and machine.rerun_requested else None
        self._judge.step_checked(Checked(self._step, finding, rejected))
        return decided

    def check_weights(self, call: Call) -> Any:
        are_same = call()
        # Before the first step, the weights are as they were loaded, and Megatron's error says so.
        if not are_same and self._step is not None:
            interval = library.current().arguments().check_weight_hash_across_dp_replicas_interval
            self._judge.weights_differ(self._step, self._step // interval * interval)
        return are_same

    def inject(self, call: Call) -> Any:
        """Keep --error-injection-rate from injecting a GPU error again when a step is rerun.

        The injector draws from a restored random state, so the error would follow the step to any
        GPU.
        """
        injector = call.arguments["self"]
        is_injected = call()
        is_of_data = injector.error_injection_type == self._megatron.RerunDiagnostic.CORRECT_RESULT
        if self._repeated is None or self._step != self._repeated or is_of_data:
            return is_injected
        injector.injected_error_type = None
        return False


def _kind_of(machine: Any) -> AnomalyKind:
    try:
        value = float(machine.initial_result)
    except (TypeError, ValueError, RuntimeError):
        # A script may check anything.
        value = 0.0
    if not math.isfinite(value):
        return AnomalyKind.NAN if math.isnan(value) else AnomalyKind.INF
    # Older versions identify a check by its file, and newer ones by its message.
    is_of_gradient = "grad" in machine.failed_validation_call.caller[0].rpartition("/")[2]
    return AnomalyKind.GRAD_NORM if is_of_gradient else AnomalyKind.SPIKE
