"""Gives the simulator a schedule's failures, with the costs from a run with an idle replacement."""

from __future__ import annotations

from statistics import mean

from benchmarks.measured_goodput.batch_scripts import (
    EVERSTEP,
    FT_LAUNCHER,
    PEERS_SAVE_INTERVAL,
    TORCHRUN,
)
from benchmarks.measured_goodput.records import Record
from benchmarks.measured_goodput.schedules import KILLED_RANK, LOST_NODE, Schedule
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.simulation.costs import COMPILING, FREE
from everstep.elastic.simulation.engine import simulate
from everstep.elastic.simulation.failures import DAY, HOUR, Failure
from everstep.elastic.simulation.scenario import Policy, Scenario
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from tests.e2e.marathon.job import BATCH, NODES, SAVE_INTERVAL

POLICIES = {
    EVERSTEP: Policy.MEGATRON,
    FT_LAUNCHER: Policy.NVRX,
    TORCHRUN: Policy.TORCHRUN,
}
SHAPE = JobShape(
    counts=AtomCounts(kv_groups=1, mlp_columns=1, vocab_rows=0),
    sizes=(AtomSizes(kv_group=1, mlp_column=1, vocab_row=0, replicated=0),),
    tensor=1,
    stages=1,
    replicas=NODES,
    global_batch_size=BATCH,
    micro_batch_size=1,
    steps=1,
)
"""The model's sizes do not matter, since each replica has one GPU."""


def measured_costs(launcher: str, run: Record, stock_step: float) -> tuple[dict[str, float], float]:
    """Return the simulator's costs, and the seconds until an idle node can replace a lost one.

    Detection is a part of these times, and has no cost of its own.
    """
    killed_at = run.schedule.kill_at
    lost_at = run.schedule.lose_at
    allocated_at = max(run.allocated_at.values())
    full_size_at = run.resumes_after(allocated_at)
    after_kill = run.resumes_after(killed_at) - killed_at
    step, save = run.step_and_save(_save_interval(launcher))
    costs = {"step": stock_step, "save": save}
    if POLICIES[launcher] is not Policy.MEGATRON:
        # The simulator has one cost for a restart, whether the launchers are new or not.
        restart = mean([after_kill, full_size_at - allocated_at])
        return costs | {"restart": restart, "local_restart": restart}, allocated_at - lost_at

    last_microbatch_at = max(each.at for each in run.passes if each.at < full_size_at)
    stopped_at = last_microbatch_at + step * NODES / BATCH
    in_place = run.resumes_after(lost_at) - lost_at
    undone = mean(
        run.progress(at, step) - run.progress(run.resumes_after(at) + step, step) + 1
        for at in (killed_at, lost_at)
    )
    costs |= {
        "megatron_ratio": step / stock_step,
        "restart": full_size_at - allocated_at,
        "requeue": max(0.0, allocated_at - stopped_at - save),
        "in_place": in_place,
        "rank_restart": after_kill,
        # The simulator has a new worker start CUDA twice, and compile once.
        "cold_rank": max(0.0, after_kill - in_place) / (2 - COMPILING),
        # With a snapshot of every step, it adds one step to this.
        "redo": max(0.0, undone - 1) * step,
    }
    return costs, stopped_at - lost_at


def _save_interval(launcher: str) -> int:
    return int(SAVE_INTERVAL) if POLICIES[launcher] is Policy.MEGATRON else PEERS_SAVE_INTERVAL


def simulated_loss(
    launcher: str, schedule: Schedule, costs: dict[str, float], replacement_seconds: float
) -> float:
    """Forecast the seconds that both failures cost, without seeing the schedule's real run."""
    interval = _save_interval(launcher) * costs["step"]
    # The simulated job begins with a checkpoint, and a failure comes halfway to the next one.
    begins_at = schedule.kill_at - interval / 2
    seconds = schedule.seconds - begins_at
    outage = schedule.repair_seconds or replacement_seconds
    failures = [
        Failure(schedule.kill_at - begins_at, KILLED_RANK, 1, 0),
        Failure(schedule.lose_at - begins_at, LOST_NODE, 1, outage),
    ]
    scenario = Scenario(
        SHAPE,
        domain=1,
        node=1,
        days=seconds / DAY,
        costs=FREE | costs,
        interval=interval,
        snapshot_limit=None,
        time_limit=4 * HOUR,
        requeue_to_grow=True,
    )
    policy = POLICIES[launcher]
    return seconds * (1 - simulate(scenario, failures, [policy])[policy].goodput)
