"""The response to a NaN or a loss spike for which no GPU is to blame. This module is pure."""

from __future__ import annotations

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import Remedy


def remedy_for(
    settings: RerunConfig, *, is_undecided: bool, may_apply: bool, has_lasted: bool
) -> Remedy:
    """Return what `rerun.on_undecided` and `rerun.on_correct_result` ask for.

    `may_apply` says that the step's update is usable, as that of a NaN is not. `has_lasted` says
    that the spike has used up `spike.patience`.
    """
    policy = settings.on_correct_result
    if policy == "halt" or (is_undecided and settings.on_undecided == "exit"):
        return Remedy.HALT
    if policy == "rollback" and (has_lasted or not may_apply):
        return Remedy.ROLLBACK
    if policy == "skip_batch" or not may_apply:
        return Remedy.SKIP
    return Remedy.CONTINUE
