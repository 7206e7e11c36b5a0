"""A snapshot restores weights that differ from their masters, and holds no others."""

import json
from pathlib import Path

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.gpu.stock_megatron.oracle import FOCAL
from tests.megatron.support.disturbances import complete_each_snapshot
from tests.megatron.support.jobs import EVERY_STEP, check_same_bits, kill, run_job
from tests.megatron.support.kernels import NO_CHECKS

FLAGS = SMALL, LOCAL_LAYERS, "--num-layers 1 --global-batch-size 4 --eval-iters 0"
ROUNDING = """
import runpy
from megatron.training import training

def train_step(step, data, model, *args, plain=training.train_step, **kwargs):
    result = plain(step, data, model, *args, **kwargs)
    for name, weight in model[0].named_parameters():
        if kwargs["iteration"] >= 2 and name.endswith("linear_fc2.weight"):
            weight.data.mul_(64).round_().div_(64)
    return result

training.train_step = train_step
if __name__ == "__main__":
    runpy.run_path({focal!r}, run_name="__main__")
"""
"""From iteration 3 on, this rounds one matrix of the model, but not its master."""


def note_kinds():
    """A patch: each rank lists the kinds of tensors in each layout of its first snapshots."""
    import torch.distributed as dist

    from everstep.trainer.features.snapshots.snapshots import Snapshots

    def update(snapshots, plain=Snapshots._update_layout):
        plain(snapshots)
        with Path(f"kinds-{dist.get_rank()}").open("a") as file:
            print(json.dumps(sorted({it.kind for it in snapshots._entries})), file=file)

    Snapshots._update_layout = update


def holds_model(folder, rank):
    """Whether each layout of a rank has had the model's weights."""
    return ["clipped weight" in it for it in (folder / f"kinds-{rank}").read_text().splitlines()]


def run_rounding(stock, folder, *flags, settings=()):
    (script := folder / "rounding.py").write_text(ROUNDING.format(focal=str(FOCAL)))
    patches = [note_kinds, complete_each_snapshot]
    options = {"faults": [kill(4, "backward", 1, heal_at_step=0)], "patches": patches}
    job = run_job(
        folder, *FLAGS, *flags, script=script, settings=[EVERY_STEP, *settings], **options
    )
    check_same_bits(job, stock(*FLAGS, *flags, ranks=2, script=script))
    assert job.entries("plan")[-1]["snapshot"] >= 2 and not job.entries("anomaly")


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param("--bf16", id="replicated"),
        pytest.param("--bf16 --use-distributed-optimizer", id="sharded", marks=pytest.mark.chaos),
        pytest.param(TUNED, id="overlapped", marks=pytest.mark.chaos),
    ],
)
def test_snapshots_hold_the_models_weights_only_once_the_script_edits_them(stock, tmp_path, flags):
    run_rounding(stock, tmp_path, flags)
    layouts = sorted(holds_model(tmp_path, rank) for rank in (0, 1))
    assert not any(layouts[0]) and layouts[1][:2] == [False, True], layouts


@pytest.mark.chaos
def test_a_job_without_checks_holds_them_from_the_start(stock, tmp_path):
    run_rounding(stock, tmp_path, TUNED, settings=[NO_CHECKS])
    assert all(holds_model(tmp_path, 0))


@pytest.mark.chaos
def test_one_replica_loads_the_edits_that_only_one_of_two_has_saved(stock, tmp_path):
    (script := tmp_path / "rounding.py").write_text(ROUNDING.format(focal=str(FOCAL)))
    # Without dropout and clipping, two gradients have the same sum on any layout.
    exact = "--hidden-dropout 0 --attention-dropout 0 --clip-grad 0 --micro-batch-size 1"
    flags = *FLAGS, "--bf16 --use-distributed-optimizer --global-batch-size 2", exact
    job = run_job(tmp_path, *flags, script=script, faults=[kill(4, "backward", 1)])
    assert [len(plan["degrees"]) for plan in job.entries("plan")] == [2, 1], job.run.output
    expected = stock(*flags, ranks=2, script=script).losses
    assert [line["loss"] for line in job.run.steps] == pytest.approx(expected, abs=1e-6)
