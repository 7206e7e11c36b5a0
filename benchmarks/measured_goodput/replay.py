"""Gives the simulator a slow repair, with the costs from a run with an idle replacement."""

from __future__ import annotations

from benchmarks.measured_goodput.batch_scripts import (
    EVERSTEP,
    FT_LAUNCHER,
    PEERS_SAVE_INTERVAL,
    TORCHRUN,
)
from benchmarks.measured_goodput.records import Record, attempts
from benchmarks.measured_goodput.schedules import LOST_NODE
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.trainer.tools.simulation.costs import FREE
from everstep.trainer.tools.simulation.engine import simulate
from everstep.trainer.tools.simulation.failures import DAY, HOUR, Failure
from everstep.trainer.tools.simulation.scenario import Batch, Policy, Scenario
from tests.e2e.marathon.job import BATCH, NODES, SAVE_INTERVAL

POLICIES = {
    EVERSTEP: Policy.MEGATRON,
    FT_LAUNCHER: Policy.NVRX,
    TORCHRUN: Policy.RESTART,
}
"""The simulator's own torchrun waits for its full size."""
SHAPE = JobShape(
    tensor=1, stages=1, replicas=NODES, global_batch_size=BATCH, micro_batch_size=1, steps=1
)


def measured_costs(launcher: str, run: Record, stock_step: float) -> dict[str, float]:
    """Return the simulator's costs for a lost node."""
    allocated_at = max(run.allocated_at.values())
    step, save = run.step_and_save(_save_interval(launcher))
    costs = {"step": stock_step, "save": save}
    if launcher == EVERSTEP:
        return costs | {"megatron_ratio": step / stock_step} | _training_on(run, step)
    costs["restart"] = run.resumes_after(allocated_at, step) - allocated_at
    if launcher == FT_LAUNCHER:
        return costs | {"local_restart": costs["restart"]}
    # This policy shrinks without a requeue, so its detection stands for that too.
    return costs | {"detect": allocated_at - run.lost_at}


def _training_on(run: Record, step: float) -> dict[str, float]:
    """Return the costs of a job that has dropped a replica, and trained until its node was warm."""
    lost_at = run.lost_at
    last_smaller_at = max((it.at for it in run.passes if it.ranks < NODES), default=lost_at)
    stopped_at = last_smaller_at + step * NODES / BATCH
    drop = run.resumes_after(lost_at, step) - lost_at
    rejoin = run.resumes_after(last_smaller_at, step) - stopped_at
    repeated = next(each for each in attempts(run.passes) if each.at > lost_at)
    return {
        "in_place": (drop + rejoin) / 2,
        # This stands for all that a new node does. The simulator adds a step to it.
        "imports": max(0.0, stopped_at - max(run.allocated_at.values()) - step),
        # With a snapshot of every step, it adds one step to this too.
        "redo": max(0.0, run.progress(lost_at, step) - repeated.iteration - 1) * step,
    }


def _save_interval(launcher: str) -> int:
    return int(SAVE_INTERVAL) if POLICIES[launcher] is Policy.MEGATRON else PEERS_SAVE_INTERVAL


def simulated_loss(
    launcher: str, costs: dict[str, float], repair_seconds: float, watched_seconds: float
) -> float:
    """Forecast what a lost node costs in the `watched_seconds` after the loss."""
    interval = _save_interval(launcher) * costs["step"]
    # The simulated job begins with a checkpoint, and the failure comes halfway to the next one.
    failures = [Failure(interval / 2, LOST_NODE, 1, repair_seconds)]
    seconds = interval / 2 + watched_seconds
    scenario = Scenario(
        SHAPE,
        domain=1,
        node=1,
        days=seconds / DAY,
        costs=FREE | costs,
        interval=interval,
        batch=Batch.KEEP,
        snapshot_limit=None,
        time_limit=4 * HOUR,
        replace_nodes=launcher == EVERSTEP,
    )
    policy = POLICIES[launcher]
    return seconds * (1 - simulate(scenario, failures, [policy])[policy].goodput)
