"""Calls a script's `on_step` callback, and handles its exceptions.

The first rank calls the callback after each commit. If it raises, the next commit vote reports the
error, and the last rank repeats the call before that step is committed. If the callback raises
there too, the job halts with a checkpoint of the step whose callback failed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec.structs import asdict

from everstep.elastic.protocol.messages import Anomaly, StepMetrics
from everstep.health.heartbeat import Activity
from everstep.trainer.own_loop.data.read_ahead import DataThread
from everstep.trainer.own_loop.rerun.user_errors import callback_warning, judge_callback
from everstep.trainer.own_loop.script.callback import call
from everstep.trainer.own_loop.step.anomaly_reports import AnomalyReports
from everstep.trainer.own_loop.step.train_state import TrainState
from everstep.trainer.own_loop.step.user_code import UserCode, describe
from everstep.trainer.own_loop.worker.runtime import Worker
from everstep.trainer.script.tracebacks import UserError

REMEDY = "Fix the callback or catch the exception in it, and then resume the job."


@dataclass(slots=True)
class Callbacks:
    """The runner of a job's `on_step` callback, if the job has one.

    `errors` counts the most recent consecutive steps after which the callback raised on this rank.
    """

    on_step: Callable[[Mapping[str, Any]], object] | None
    timeout_seconds: float
    worker: Worker
    data: DataThread
    reports: AnomalyReports
    spool: Path
    errors: int = 0
    _newest: dict[str, Any] = field(default_factory=dict)
    _printed: list[str] = field(default_factory=list)

    def after(self, current: TrainState, step: int, metrics: StepMetrics) -> str:
        """Call the user's `on_step` callback on the first rank, after an optimizer step.

        Returns the text that the callback has printed on this rank since the previous step.
        """
        if self.on_step is None:
            return ""
        self._newest = {"step": step, **asdict(metrics), "metrics": dict(metrics.metrics)}
        is_first = current.place == current.plan.placement[0].coordinate
        failure = self._call(step) if is_first else None
        self.errors = self.errors + 1 if failure else 0
        if failure:
            self.worker.report(self.reports.of(callback_warning(step, describe(failure)), ()))
        printed, self._printed = self._printed, []
        return "\n".join(printed)

    def repeat(self, current: TrainState, user_code: UserCode, errors: int) -> Anomaly | None:
        """Retry the `on_step` callback on the last rank, after it failed on the first rank.

        The retry uses the previous step's metrics. Returns the anomaly to report to the controller,
        or None if the job continues unchanged.
        """
        step = self.worker.machine.session.step - 1
        if current.place == current.plan.placement[-1].coordinate:
            user_code.record(self._call(step), REMEDY)
        verdict = judge_callback(current.plan, step, user_code.compare(current), errors)
        return self.reports.of(*verdict) if verdict else None

    def _call(self, step: int) -> UserError | None:
        """Call the user's `on_step` callback for `step`, and return its error, if any.

        Nothing is called if this worker joined the job later, and so lacks that step's metrics.
        """
        if self.on_step is None or self._newest.get("step") != step:
            return None
        # The callback may use the data set, or the random generators that are seeded for it.
        self.data.await_idle()
        with self.worker.in_user_code(Activity.CALLBACK):
            printed, failure = call(
                self.on_step, dict(self._newest), self.timeout_seconds, self.spool
            )
        self._printed += [printed] if printed else []
        return failure
