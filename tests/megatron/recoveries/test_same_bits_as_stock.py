"""Whatever fails, a job ends on the bits of stock Megatron with its flags."""

from functools import partial

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.disturbances import (
    corrupt_shards,
    cut_checkpoint,
    lose_memory_with_workers,
)
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.layouts import LAYOUTS

SAVES = "--save saved --save-interval 3"


@pytest.mark.parametrize(
    "layout",
    [
        pytest.param(layout, id=name, marks=() if layout.in_ci else pytest.mark.chaos)
        for name, layout in LAYOUTS.items()
    ],
)
def test_a_spare_takes_a_lost_rank(stock, tmp_path, layout):
    engine = {"transformer_engine": layout.transformer_engine}
    faults = [kill(4, "backward")]
    job = run_job(
        tmp_path, SMALL, layout.flags, gpus=layout.ranks + 1, spares=1, faults=faults, **engine
    )
    reference = stock(SMALL, layout.flags, ranks=layout.ranks, **engine)
    check_same_bits(job, reference)
    assert sum(line["flops"] for line in job.run.steps) == reference.ranks[0].flops
    # The spare does not count, and the emulated GPU has no known peak.
    assert {(line["gpus"], "mfu" in line) for line in job.run.steps} == {(layout.ranks, False)}
    _, recovery = job.entries("plan")
    assert (recovery["action"], recovery["lost_steps"]) == ("SWAP_SPARE", 0)
    assert recovery["snapshot"] in (1, 2, 3)
    checks = job.entries("recovery_checked")
    assert [check["kind"] for check in checks] == ["same_layout", "in_place"]
    assert {check["outcome"] for check in checks} == {"verified"} or "--fp16" in layout.flags


def test_kills_in_every_phase(stock, tmp_path):
    flags = (SMALL, TUNED, SAVES, "--train-iters 10")
    again = partial(kill, heal_at_step=0)
    faults = [
        again(0, "rebuild", 1),
        again(0, "backward", 0),
        again(1, "forward", 1),
        again(2, "checkpoint", 0, args={"during": "writing"}),
        again(3, "evaluation", 1),
        again(4, "grad_sync", 0),
        again(5, "optimizer", 1),
        again(7, "vote", 0),
        again(7, "reshard", 1),
        # The last save and the tests that follow it.
        again(9, "checkpoint", 1, args={"during": "staging"}),
    ]
    settings = ["health.flap_window_seconds=0.001"]
    job = run_job(tmp_path, *flags, faults=faults, settings=settings, transformer_engine=True)
    reference = stock(*flags, ranks=2, transformer_engine=True)
    check_same_bits(job, reference)
    assert len(job.entries("failure")) == len(faults)
    assert all(plan["degrees"] == [[1], [1]] for plan in job.entries("plan"))
    assert not any(plan["lost_steps"] for plan in job.entries("plan"))
    # What was due when a rank died has still happened.
    assert [each["step"] + 1 for each in job.entries("checkpoint")] == [3, 6, 9, 10]
    assert validation_lines(job.run.directory / "logs") == validation_lines(reference.folder)


def test_a_node_is_lost_with_its_memory(stock, tmp_path):
    patches = [partial(lose_memory_with_workers, 1)]
    job = run_job(
        tmp_path,
        SMALL,
        TUNED,
        gpus=1,
        nodes=3,
        spares=1,
        faults=[kill(4, "backward", 1, heal_at_step=0)],
        patches=patches,
        transformer_engine=True,
    )
    check_same_bits(job, stock(SMALL, TUNED, ranks=2, transformer_engine=True))
    first, *_, last = job.entries("plan")
    assert first["snapshot_copies"] == 2
    assert last["snapshot"] >= 1 and not last["lost_steps"]


def test_a_damaged_copy_is_refused_and_the_other_one_is_used(stock, tmp_path):
    job = run_job(
        tmp_path,
        SMALL,
        TUNED,
        gpus=1,
        nodes=2,
        faults=[kill(4, "backward", 1, heal_at_step=0)],
        patches=[partial(corrupt_shards, 0, 0)],
        transformer_engine=True,
    )
    check_same_bits(job, stock(SMALL, TUNED, ranks=2, transformer_engine=True))
    (damaged,) = job.entries("snapshot_damaged")
    _, recovery = job.entries("plan")
    assert (damaged["node"], damaged["rank"], damaged["step"]) == (0, 0, recovery["snapshot"])


def test_a_node_and_its_buddy_are_lost(stock, tmp_path):
    """The checkpoint is this run's own, and all of it is loaded, whatever the flags say."""
    flags = (SMALL, TUNED, SAVES, "--train-iters 10")
    job = run_job(
        tmp_path,
        *flags,
        "--load elsewhere --finetune --no-load-optim --no-load-rng --no-save-optim --no-save-rng",
        gpus=1,
        nodes=2,
        faults=[kill(5, "backward", 1, heal_at_step=0)],
        patches=[partial(lose_memory_with_workers, 0, 1)],
        transformer_engine=True,
    )
    check_same_bits(job, stock(*flags, ranks=2, transformer_engine=True))
    last = job.entries("plan")[-1]
    assert (last["action"], last["resume_step"]) == ("RESTORE", 3)


@pytest.mark.chaos
def test_a_job_whose_only_checkpoint_is_damaged_halts(tmp_path):
    flags = (SMALL, TUNED, SAVES, "--train-iters 10")
    job = run_job(
        tmp_path,
        *flags,
        "--load saved",
        faults=[kill(4, "backward", 1, heal_at_step=0)],
        patches=[partial(lose_memory_with_workers, 0), partial(cut_checkpoint, 3)],
        damages=["saved/iter_0000003"],
        transformer_engine=True,
    )
    assert "does not return to its initial weights" in job.entries("halt")[0]["reason"]
    assert [each["step"] + 1 for each in job.entries("checkpoint_refused")] == [3]
    assert [plan["resume_step"] for plan in job.entries("plan")] == [0, 3]


def validation_lines(folder):
    lines = (line for log in folder.glob("*.log") for line in log.read_text().splitlines())
    return {line for line in lines if "validation loss at" in line}
