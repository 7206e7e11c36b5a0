"""Judges the control of a rerun: an earlier step that must give the same result again. It is pure.

A recovery resets whatever state everstep cannot see, such as a private random generator or a
shuffle buffer. A spike of the data then vanishes in its rerun just as the error of a GPU does. Only
a job that reproduces a known step may therefore blame a GPU for that.
`elastic.controller.results.rerun_controls` chooses the step.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from everstep.elastic.planning.verdicts import Tolerance
from everstep.elastic.protocol.anomalies import KnownStep

DOUBT = (
    "so the script may have state that a recovery resets, such as a random generator or a shuffle "
    "buffer (see everstep.register_state), and until a recovery passes its check, only NaNs are "
    "rerun without a policy"
)


class Control(NamedTuple):
    """What a plan's ranks know about the job's ability to repeat a step."""

    passed_before: bool | None = None
    """The outcome of the run's latest control or recovery check, if it has had one."""
    known: KnownStep | None = None
    """The control of this plan, which is its first step."""
    result: KnownStep | None = None
    has_passed: bool | None = None
    """None unless that step has run, and has shown something."""

    def after(self, result: KnownStep, tolerance: Tolerance, *, has_same_layout: bool) -> Control:
        """Return the control once the known step has given this `result`."""
        assert self.known is not None
        # The rounding error of a loss comes from the logits, and does not vanish with the loss.
        agrees = math.isclose(
            result.loss, self.known.loss, rel_tol=tolerance.loss, abs_tol=tolerance.loss
        ) and math.isclose(result.grad_norm, self.known.grad_norm, rel_tol=tolerance.grad_norm)
        # Another layout may draw other random numbers, which is no fault of the script.
        has_passed = agrees if agrees or has_same_layout else None
        return self._replace(result=result, has_passed=has_passed)

    def is_at(self, step: int) -> bool:
        """Return whether `step` is the known one."""
        return self.known is not None and self.known.step == step

    def for_wrong_run(self, step: int) -> Control:
        """Leave a known step with a NaN or a spike to its own diagnosis, which may find a GPU."""
        return Control(self.passed_before, self.known) if self.is_at(step) else self

    @property
    def is_repeatable(self) -> bool | None:
        """Whether a recovery reproduces the job's steps, or None if nobody has tried."""
        return self.passed_before if self.has_passed is None else self.has_passed

    def leaves_same_state(self, step: int) -> bool:
        """Return whether the step just before `step` has repeated its result bit for bit."""
        return self.is_at(step - 1) and self.result == self.known

    @property
    def failure(self) -> str:
        """A clause on how this plan's control has failed, or ""."""
        if self.has_passed is not False or self.known is None or self.result is None:
            return ""
        return (
            f"iteration {self.known.step + 1}, repeated as a control, had loss "
            f"{self.result.loss:.7g} (was {self.known.loss:.7g}) and gradient norm "
            f"{self.result.grad_norm:.7g} (was {self.known.grad_norm:.7g}), {DOUBT}"
        )
