"""Whether a job may hand its run over to the plain command, without hooks. This module is pure."""

from __future__ import annotations

from everstep.elastic.controller.job import Job
from everstep.elastic.planning.megatron.full_replicas import rules_of


def why_hooks_are_needed(job: Job, committed: int, world_size: int) -> str:
    """Return why the command, on its `world_size` ranks, would not continue after `committed`."""
    rules = rules_of(job.shape)
    plan = job.plan
    assert plan is not None and plan.snapshots is not None
    if plan.snapshots.command is not None:
        return "the command lacks the run's update"
    if any(part.stop > committed + 1 for part in plan.left_out):
        return "it has iterations left to skip"
    if plan.snapshots.abandoned and job.ran != plan.generation:
        return "--save may still have checkpoints that the run has abandoned"
    has_resumed = rules.saved is not None or rules.snapshot_on_disk is not None
    if committed < rules.first_step and not has_resumed:
        return ""
    if len(plan.whole_placement) != world_size:
        return f"it runs on {len(plan.placement)} GPUs instead of the command's {world_size}"
    if not (rules.why_no_plain_resume or job.saves.holds(committed - 1)):
        return f"iteration {committed + 1} has no checkpoint"
    return rules.why_no_plain_resume
