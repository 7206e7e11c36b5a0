"""Tells the planner how much GPU memory the ranks have and use. This module is pure.

The fullest GPU of the latest measured plan decides. Each plan stores what was known before it, and
each worker's status has its latest reading, so a new leader knows as much as the old one.
"""

from __future__ import annotations

from msgspec.structs import replace

from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.costs.memory import profile_of
from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.plan import Plan


class MemoryReadings:
    """The readings of the GPUs of `job`, each of which may change its shape."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._fullest: MemoryReading | None = None
        if job.plan is not None:
            job.learn(memory=job.plan.megatron.memory)

    def record(self, reading: MemoryReading | None) -> None:
        """Record the reading of a rank in a full replica, if it has one of the latest plan."""
        job = self._job
        if reading is None or (plan := job.plan) is None or reading.generation != plan.generation:
            return
        if self._fullest is None or reading.free < self._fullest.free:
            self._fullest = reading
            job.learn(memory=profile_of(job.shape, plan, reading))

    def annotate_plan(self, plan: Plan) -> Plan:
        """Return the next `plan` with what is known so far, and start over with its readings."""
        memory = self._job.shape.megatron.memory
        self._fullest = None
        return replace(plan, megatron=replace(plan.megatron, memory=memory))
