"""The choice between a job with hooks and one that is only restarted. This module is pure."""

from __future__ import annotations

from everstep.elastic.controller.job import JobInputs
from everstep.elastic.controller.megatron.job import MegatronJob
from everstep.elastic.controller.megatron.restarts import RestartsJob

AnyJob = MegatronJob | RestartsJob


def create_job(inputs: JobInputs, now: float) -> AnyJob:
    """Create the controller's state of a job."""
    if inputs.shape.megatron.only_restarts:
        return RestartsJob(inputs, now)
    return MegatronJob(inputs, now)
