"""How many communicators the slowest rank connects when a replica leaves, and when it returns.

In between, the job evaluates and saves.
"""

from collections import Counter
from functools import partial

import pytest

from everstep.trainer.tools.emulator import start_costs
from tests.gpu.stock_megatron import results
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.shrinking import FLAGS
from tests.megatron.support.spares import chaos

SHARDED = "--use-distributed-optimizer --global-batch-size 6"
OVERLAP = "--overlap-grad-reduce --overlap-param-gather --ddp-bucket-size 5000"
TP2 = "--tensor-model-parallel-size 2"
PP2 = "--pipeline-model-parallel-size 2"


def note_plans():
    """A patch: the emulator's ledger also shows when a rank begins a plan."""
    from everstep.trainer.features.in_place.communicators import keeper

    def begin(assignment, *args, plain=keeper.begin):
        start_costs.record(f"plan-{assignment.plan.generation}")
        plain(assignment, *args)

    keeper.begin = begin


def most_connections(ledger):
    """For each plan, the largest number of communicators that one rank has connected anew."""
    plans, counts = {}, {}
    for worker, name, seconds in map(str.split, ledger.read_text().splitlines()):
        if name.startswith("plan-"):
            plans[worker] = counts.setdefault(name, Counter())
        elif float(seconds) == start_costs.COMMUNICATOR_SECONDS:
            plans[worker][worker] += 1
    return [max(each.values(), default=0) for each in counts.values()]


@pytest.mark.parametrize(
    ("flags", "ranks", "expected"),
    [
        chaos("TP2", f"{TP2} {OVERLAP} --num-layers 1", 6, [5, 1, 2]),
        chaos("TP1", OVERLAP, 3, [3, 1, 1]),
        chaos("PP2", PP2, 6, [6, 1, 3]),
        chaos("deterministic", f"{TP2} --num-layers 1 --deterministic-mode", 6, [5, 2, 3]),
    ],
)
def test_a_recovery_connects_fewer_communicators_than_a_start(
    stock, tmp_path, monkeypatch, flags, ranks, expected
):
    flags, ledger = f"{FLAGS} {SHARDED} {flags}", tmp_path / "ledger"
    reference = stock(flags, ranks=ranks, transformer_engine=True)
    monkeypatch.setenv(start_costs.LEDGER, str(ledger))
    job = run_job(
        tmp_path,
        flags,
        "--save saved --save-interval 5",
        gpus=ranks,
        transformer_engine=True,
        settings=["megatron.damaged_replicas=drop"],
        faults=[kill(2, "backward", 1, heal_at_step=3)],
        patches=[note_plans, partial(wait_for_growth, 7)],
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [len(plan["degrees"]) for plan in job.entries("plan")] == [3, 2, 3], job.run.output
    assert most_connections(ledger) == expected
    for line, step in zip(job.run.steps, reference.steps.values(), strict=True):
        assert line["loss"] == pytest.approx(next(iter(step.losses.values())), abs=1e-5)
        assert line["grad_norm"] == pytest.approx(step.grad_norm, rel=1e-4)
    assert not results.reports_beyond(reference, job.reports)
