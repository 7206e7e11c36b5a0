"""How the controller gets the `Job` of a training loop. This module is pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from everstep.elastic.controller.job import Job, JobInputs
from everstep.elastic.controller.megatron.job import MegatronJob
from everstep.elastic.controller.megatron.restarts import RestartsJob

JobFactory: TypeAlias = Callable[[JobInputs, float], Job[Any]]
"""Creates the controller's state of a job, at the given time."""


def megatron_job(inputs: JobInputs, now: float) -> Job[Any]:
    """Create the controller's state of a job on Megatron's loop."""
    rules = inputs.shape.megatron
    assert rules is not None, "the frozen loop has its own factory"
    if rules.only_restarts:
        return RestartsJob(inputs, now)
    return MegatronJob(inputs, now)
