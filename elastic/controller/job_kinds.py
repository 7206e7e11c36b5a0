"""The choice between a job with hooks and one that is only restarted. This module is pure."""

from __future__ import annotations

from everstep.elastic.controller.hooked_job import HookedJob
from everstep.elastic.controller.restarts_job import RestartsJob
from everstep.elastic.controller.state.job import JobInputs

AnyJob = HookedJob | RestartsJob


def create_job(inputs: JobInputs, now: float) -> AnyJob:
    """Create the controller's state of a job."""
    if inputs.shape.megatron.only_restarts:
        return RestartsJob(inputs, now)
    return HookedJob(inputs, now)
