"""Whether a job may hand its run over to the plain command, without hooks. This module is pure.

If saves keep failing, the attempt without hooks goes back to the last checkpoint, once the snapshot
on disk has shown that storage works. That also follows if, for checkpoint.timeout_seconds, all
saves lose their saver or have a call refused, as with EINVAL, but never for a full disk or an
outage. Hooks that return after this save at once, as a test.
"""

from __future__ import annotations

from everstep.elastic.controller.state.job import Job
from everstep.elastic.protocol.bans import REPORT_BUG
from everstep.elastic.protocol.messages import Relaunch


def why_hooks_are_needed(
    job: Job, committed: int, world_size: int, *, goes_back: bool = False
) -> str:
    """Return why the command, on its `world_size` ranks, would not continue after `committed`.

    If the job cannot save that step, it `goes_back` to its newest checkpoint instead.
    """
    rules = job.shape.megatron
    plan = job.plan
    assert plan is not None
    goes_back |= job.saves.are_given_up
    if goes_back:
        committed = job.saves.newest.step if job.saves.newest else -1
    if any(part.stop > committed + 1 for part in plan.left_out):
        return "it has iterations left to skip"
    if plan.megatron.abandoned and job.ran != plan.generation:
        return "--save may still have checkpoints that the run has abandoned"
    has_resumed = rules.saved is not None or rules.snapshot_on_disk is not None
    if goes_back and not job.saves.has_saved:
        # All that the run has ever stored are snapshots, which it cannot turn into a checkpoint.
        has_resumed = False
    if committed < rules.first_step and not has_resumed:
        return ""
    if committed < rules.first_step or goes_back:
        # The later plans may have left out GPUs only to see whether an error goes with them.
        plan = job.plans[min(job.plans)]
    if len(plan.whole_placement) != world_size:
        return f"it runs on {len(plan.placement)} GPUs instead of the command's {world_size}"
    if not (rules.why_no_plain_resume or job.saves.holds(committed - 1)):
        return f"iteration {committed + 1} has no checkpoint"
    return rules.why_no_plain_resume


def why_no_attempt(
    job: Job, committed: int, world_size: int, corrected: str | None, *, goes_back: bool = False
) -> str:
    """Like `why_hooks_are_needed`, given what the ranks have `corrected`, if any has said."""
    if corrected is None and job.shape.megatron.loads_base_model and not job.saves.holds(-1):
        return "no rank has confirmed that the script loads its base model once --save exists"
    return corrected or why_hooks_are_needed(job, committed, world_size, goes_back=goes_back)


def attempt_without_hooks(reason: str) -> Relaunch:
    """Return the launch that takes the place of a halt, whose `reason` ends with a remedy."""
    error = reason.rpartition("; ")[0] or reason
    remedy = f"start the job again, and if it trains only without hooks, {REPORT_BUG}"
    return Relaunch(f"with everstep's hooks, {error}; {remedy}", error=reason)


def reason_to_halt(bug: str, why_hooks: str) -> str:
    """Say that a job can train neither with its hooks nor without them, and what to do."""
    return (
        f"{bug}; the job cannot continue without hooks, because {why_hooks}; {REPORT_BUG}, and "
        "start the job again with another version of everstep or Megatron, or with "
        "--set megatron.protection=restarts and flags that load the newest checkpoint"
    )
