"""The one place in the controller that chooses a training loop. This module is pure."""

from __future__ import annotations

from everstep.elastic.controller.job import Job, JobInputs
from everstep.elastic.controller.megatron.job import MegatronJob
from everstep.elastic.controller.megatron.restarts import RestartsJob
from everstep.elastic.controller.own_loop.job import OwnLoopJob
from everstep.elastic.controller.updates import Staging


def create_job(inputs: JobInputs, staging: Staging, now: float) -> Job:
    """Create the controller's state of a job, for the loop that it trains with."""
    if (rules := inputs.shape.megatron) is not None:
        return RestartsJob(inputs, now) if rules.only_restarts else MegatronJob(inputs, now)
    return OwnLoopJob(inputs, staging, now)
