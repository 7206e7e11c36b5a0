"""Runs that a released version has left resume, and end as stock Megatron does.

In the folder `megatron_loop` of a release, `focal.args` has the script's flags. The run lost a GPU
that it could not do without, so `saved` has a checkpoint and a newer snapshot. Rounding is allowed,
because another machine computed the stored steps.

From 0.5.0 (da2bb91) on, the script registers a count of its microbatches. The run of 0.6.0
(4a4ee80) was last launched with --ckpt-step, and only its record of that load keeps the same
command from going back again. The run of 0.7.0 (c468852) had two nodes under Slurm. The script of
0.8.0 (5db56e1) also saves a file of its own, which --save and the snapshot have a record of.
0.10.0 (1068ccc) saved that script's first iteration too, to see what its saves hold.
"""

import shutil
from pathlib import Path

import pytest
import torch

from everstep.trainer.operations.find_run import find_run_dir
from tests.megatron.support.jobs import run_job
from tests.released.checks import steps_of

RELEASED = Path(__file__).parents[2] / "released"
RUNS = [
    # Later runs have the same kinds of state as those of 0.5.0 and 0.8.0.
    pytest.param(
        run, marks=[pytest.mark.chaos] if run.parent.name in ("da2bb91", "5db56e1") else []
    )
    for run in sorted(RELEASED.glob("*/megatron_loop"))
]
STOCK_SCRIPT = RELEASED / "1b928f8/megatron_loop/pretrain_focal.py"
"""It trains like the later scripts, which stock Megatron cannot run as they import everstep."""
LOAD_FLAGS = {"4a4ee80": "--ckpt-step 4"}
MICROBATCHES = {
    "da2bb91": 20,
    "4a4ee80": 12,
    "c468852": 20,
    "5db56e1": 20,
    "3f491d9": 20,
    "1068ccc": 20,
}
"""The registered count at the end: two for each iteration since a checkpoint was last loaded."""


def copy_of(stored, tmp_path):
    folder = shutil.copytree(stored, tmp_path / "release")
    for path in folder / "run/config.yaml", folder / "run/journal.jsonl":
        path.write_text(path.read_text().replace(f"/tmp/release/{stored.name}", str(folder)))
    return folder


@pytest.mark.parametrize("stored", RUNS, ids=lambda path: path.parent.name)
@pytest.mark.parametrize(
    ("source", "step"), [("snapshot", 7), pytest.param("checkpoint", 4, marks=pytest.mark.chaos)]
)
def test_a_stored_run_resumes_and_ends_on_stock_weights(stock, tmp_path, stored, source, step):
    folder = copy_of(stored, tmp_path)
    if source == "checkpoint":
        shutil.rmtree(folder / "saved/everstep")
    elif stored.parent.name == "3f491d9":
        step -= 1  # The GPU was lost before the last iteration's snapshot was complete.
    flags = (stored / "focal.args").read_text()
    release = stored.parent.name
    load_flags = LOAD_FLAGS.get(release, "")
    script = folder / "pretrain_focal.py"

    job = run_job(folder, flags, load_flags, script=script, transformer_engine=True)

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert job.entries("plan")[-1]["resume_step"] == step
    if source == "snapshot" and release in MICROBATCHES:
        assert f"trained on {MICROBATCHES[release]} microbatches" in job.run.output
    assert find_run_dir(folder / "saved") == folder / "run"
    before = steps_of(stored / "run/steps.jsonl")[:step]
    assert job.run.steps[: len(before)] == before
    reference = stock(flags, ranks=2, script=STOCK_SCRIPT, transformer_engine=True)
    assert [line["loss"] for line in job.run.steps] == pytest.approx(reference.losses, abs=1e-5)
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        torch.testing.assert_close(ours.weights, theirs.weights, atol=1e-5, rtol=0)
        torch.testing.assert_close(ours.optimizer_state, theirs.optimizer_state, atol=1e-5, rtol=0)


@pytest.mark.chaos
def test_a_snapshot_with_dequantized_fp8_weights_resumes(stock, tmp_path):
    folder = copy_of(RELEASED / "1b928f8/megatron_fp8", tmp_path)
    flags = (folder / "focal.args").read_text()
    options = {"script": folder / "pretrain_focal.py", "transformer_engine": True}

    job = run_job(folder, flags, **options)

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert job.entries("plan")[-1]["resume_step"] == 5
    losses = [line["loss"] for line in job.run.steps if line["step"] >= 5]
    assert losses == pytest.approx(stock(flags, ranks=2, **options).losses[5:], abs=1e-3)
