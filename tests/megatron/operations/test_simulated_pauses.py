"""The pauses of `everstep simulate` are within 20 % of what the emulator charges a real job.

Nothing waits or is timed. The emulator lists each CUDA context, communicator and first step at its
published price, and a pause is the longest chain of these that the ranks wait for.
"""

import os
from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest

from everstep.trainer.config.file import load
from everstep.trainer.tools.emulator import start_costs
from everstep.trainer.tools.simulation.engine import simulate
from everstep.trainer.tools.simulation.failures import DAY, HOUR, Failure
from everstep.trainer.tools.simulation.from_job import scenario_of
from everstep.trainer.tools.simulation.scenario import Policy
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import EXPERTS
from tests.megatron.support.guests import FLAGS, SETTINGS, degrees
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.spares import (
    chaos,
    treat_job_as_long,
    treat_start_as_slow,
    wait_for_warm_up,
)

JOB = f"{FLAGS} --num-layers 1 --eval-iters 0 --global-batch-size 4 --use-distributed-optimizer"
TP2 = "--tensor-model-parallel-size 2"
PP2 = "--pipeline-model-parallel-size 2 --num-layers 2 --untie-embeddings-and-output-weights"
COLD, RESTART = "megatron.warm_up=imports", "megatron.recovery=restart"
UNCHARGED = dict.fromkeys(
    ("step", "detect", "hang", "stuck_rank", "script_rerun", "fallback", "imports"), 0
)
"""The simulator adds these to a pause, but the emulator has no price for them."""


def keep_ledger():
    """A patch: the ledger also shows each step's plan, and who starts CUDA beside a rank."""
    from everstep.trainer.rank.steps import StepCoordinator
    from everstep.trainer.worker import standby_context

    begin, receive = StepCoordinator.step_begins, standby_context.receive

    def receiving(worker):
        if isinstance(order := receive(worker), standby_context.TakeContext):
            start_costs.record(f"beside-context-of-{os.getpid()}")
        return order

    def beginning(steps, number):
        if steps._assignment.rank == 0:
            start_costs.record(f"plan-{steps._assignment.plan.generation}")
        begin(steps, number)

    StepCoordinator.step_begins, standby_context.receive = beginning, receiving
    start_costs.install()


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv(start_costs.LEDGER, str(tmp_path / "ledger"))

    def running(*flags, patches=(), **options):
        patches = keep_ledger, *patches
        job = run_job(tmp_path, JOB, *flags, patches=patches, transformer_engine=True, **options)
        assert job.run.summary["outcome"] == "completed", job.run.output
        return job

    return running


def charged(job):
    """The seconds of each pause, from a plan's last step until the next plan's second one."""
    lines = [line.split() for line in (job.folder / "ledger").read_text().splitlines()]
    beside = {name.removeprefix("beside-") for _, name, _ in lines if name.startswith("beside-")}
    lines = [line for line in lines if not (line[1].startswith("warm-") or line[1] in beside)]
    steps = [
        [index for index, line in enumerate(lines) if line[1] == f"plan-{plan['generation']}"]
        for plan in job.entries("plan")
    ]
    return [longest_chain(lines[old[-1] : new[1]]) for old, new in pairwise(steps)]


def longest_chain(lines):
    clocks = {gpu: 0.0 for gpu, _, _ in lines}
    for name, seconds in dict.fromkeys((name, seconds) for _, name, seconds in lines):
        members = [gpu for gpu, other, _ in lines if other == name]
        clocks |= dict.fromkeys(members, max(map(clocks.get, members)) + float(seconds))
    # Nobody waits for a GPU that connects nothing.
    return max(clocks[gpu] for gpu, name, _ in lines if "-of-" not in name)


def simulated(job, *failures):
    """The seconds by cause that the simulator gives the job's own file for these failures."""
    config = load(job.run.directory / "config.yaml")
    costs = UNCHARGED | {"warm_loader": start_costs.DATA_LOADER_SECONDS}
    scenario = scenario_of(config, costs=costs, days=1, live_repairs=True)
    # The real job has measured a start without costs, so it may wait where others would not.
    if not any("so the job trains on" in plan["reason"] for plan in job.entries("plan")):
        scenario = replace(scenario, shape=scenario.shape.with_megatron(may_train_on=False))
    return simulate(scenario, failures, [Policy.MEGATRON])[Policy.MEGATRON].seconds


def check_pauses(job, *pauses):
    assert [*pauses] == pytest.approx(charged(job), rel=0.2), job.entries("ranks_kept")


@pytest.mark.parametrize(
    "settings",
    [pytest.param([], id="defaults"), chaos("cold", [COLD]), chaos("restart", [RESTART])],
)
def test_killed_rank_then_guest_then_rejoin(run, settings):
    job = run(
        f"{TP2} --train-iters 14",
        gpus=4,
        settings=[*SETTINGS, *settings],
        faults=[kill(2, "backward", 1, 1, heal_at_step=0), kill(4, "backward", 1, heal_at_step=6)],
        patches=[treat_job_as_long, partial(wait_for_growth, 9)],
    )
    assert degrees(job) == [[2, 2], [2, 2], [2, 1], [2, 2]]
    killed, lost = simulated(job, Failure(1, 3, 1, 0)), simulated(job, Failure(1, 2, 1, HOUR))
    check_pauses(job, killed["recovery"], lost["recovery"], lost["rejoin"])


@pytest.mark.parametrize(
    ("flags", "ranks", "settings"),
    [
        chaos("cold", TP2, 4, [COLD]),
        chaos("pipeline", f"{TP2} {PP2}", 8, []),
        chaos("experts", f"{EXPERTS} --expert-model-parallel-size 2", 4, []),
    ],
)
def test_swap_for_a_spare(run, flags, ranks, settings):
    options = {"faults": [kill(4, "backward")], "patches": [wait_for_warm_up], "settings": settings}
    job = run(flags, "--train-iters 6", gpus=ranks + 1, spares=1, **options)
    check_pauses(job, simulated(job, Failure(1, 0, 1, DAY))["recovery"])


@pytest.mark.chaos
def test_dropped_replica_leaves_a_warm_gpu_for_the_next_failure(run):
    job = run(
        f"{TP2} --train-iters 9 --global-batch-size 6",
        gpus=6,
        settings=["megatron.damaged_replicas=drop"],
        faults=[kill(2, "backward", 2), kill(7, "backward", 0)],
    )
    assert degrees(job) == [[2, 2, 2], [2, 2], [2, 2]]
    failures = Failure(1, 4, 1, DAY), Failure(HOUR, 0, 1, DAY)
    first, both = (simulated(job, *failures[:count])["recovery"] for count in (1, 2))
    check_pauses(job, first, both - first)


@pytest.mark.chaos
def test_job_trains_on_while_a_killed_ranks_successor_warms_up(run):
    job = run(
        f"{TP2} --train-iters 12 --global-batch-size 6",
        gpus=6,
        faults=[kill(3, "backward", 2, heal_at_step=0)],
        patches=[treat_start_as_slow, partial(wait_for_growth, 7)],
    )
    assert degrees(job) == [[2, 2, 2], [2, 2], [2, 2, 2]]
    killed = simulated(job, Failure(1, 4, 1, 0))
    check_pauses(job, killed["recovery"], killed["rejoin"])


@pytest.mark.chaos
def test_guest_with_fewer_stages_compiles_nothing(run):
    faults = [kill(2, "backward", 2)]
    job = run(
        f"{PP2} --train-iters 5 --global-batch-size 6", gpus=6, settings=SETTINGS, faults=faults
    )
    assert job.entries("ranks_kept")[-1]["ranks"] == 5
    check_pauses(job, simulated(job, Failure(1, 4, 1, DAY))["recovery"])
