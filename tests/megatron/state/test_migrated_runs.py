"""Stock Megatron continues an exported run of the frozen loop as that loop itself did.

`JOB.steps.jsonl` in the folder of 0.9.0 has the eight steps that this release took from the
checkpoint in `runs/JOB`, with their samples.
"""

import json
from pathlib import Path

import pytest

from everstep.trainer.tools.migration.export import EXPERT_PARALLEL, export
from everstep.trainer.tools.migration.training import DISTRIBUTED
from everstep.trainer.tools.weights.megatron_flags import FLAGS
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS
from tests.gpu.stock_megatron.oracle import run_stock
from tests.megatron.support.jobs import kill, run_job
from tests.released.checks import steps_of

RELEASED = Path(__file__).parents[2] / "released"
SCRIPT = Path(__file__).parents[1] / "support/programs/pretrain_stored_samples.py"
OWN_FLAGS = """--train-iters 16 --micro-batch-size 1 --tokenizer-type NullTokenizer --vocab-size 255
--eval-iters 0 --eval-interval 100 --log-interval 1 --num-workers 0 --no-one-logger
--no-gradient-accumulation-fusion --no-rope-fusion"""
EP2 = "--expert-model-parallel-size 2"
MTP_AS_THEN = "--calculate-per-token-loss --mtp-normalize-loss-by-main-tokens"
SAMPLES_BEFORE = {"dense": 3 * 2 + 5 * 4, "experts": 8 * 4, "overflows": 8 * 2, "tokens": 8 * 2}


def exported(folder, job):
    """Export `job` to `out`. Return its flags, the steps of 0.9.0 and the script's variables."""
    export(RELEASED / "3f491d9/runs" / job, folder / "out")
    then = steps_of(RELEASED / f"3f491d9/{job}.steps.jsonl")
    rows = [row for step in then for row in step["samples"]]
    # Megatron must skip as many samples as the run has consumed.
    (folder / "samples.json").write_text(json.dumps([[0] * 17] * SAMPLES_BEFORE[job] + rows))
    variables = {"STORED_SAMPLES": str(folder / "samples.json")}
    return (folder / "out" / FLAGS).read_text(), then, variables


def continued(folder, job, flags="", *, ranks=1, load="", engine=True):
    """Return stock Megatron's run from the export of `job`, and the steps of 0.9.0."""
    its_flags, then, variables = exported(folder, job)
    if not engine:
        its_flags = its_flags.replace(DISTRIBUTED, LOCAL_LAYERS)
    now = run_stock(
        folder / "stock",
        *(OWN_FLAGS, its_flags, flags),
        f"--load {folder / 'out' / load}",
        ranks=ranks,
        script=SCRIPT,
        transformer_engine=engine,
        environment=variables,
    )
    assert list(now.steps) == [step["step"] + 1 for step in then]
    return now, then


def variant(job, **options):
    return pytest.param(job, options, marks=pytest.mark.chaos, id=f"{job}-{options}")


@pytest.mark.parametrize(
    ("job", "options"),
    [
        ("dense", {"flags": "--pipeline-model-parallel-size 2", "ranks": 2}),
        ("experts", {"flags": EP2, "ranks": 2, "load": EXPERT_PARALLEL}),
        variant("dense", flags="--tensor-model-parallel-size 2", ranks=4),
        variant("dense", engine=False),
        variant("tokens", flags=MTP_AS_THEN),
        variant("experts", flags="--moe-grouped-gemm"),
        variant("experts", flags=EP2, ranks=2, load=EXPERT_PARALLEL, engine=False),
    ],
)
def test_megatron_repeats_the_next_eight_losses(tmp_path, job, options):
    now, then = continued(tmp_path, job, **options)

    assert now.losses == pytest.approx([step["loss"] for step in then], abs=1e-4)
    rates = [step.next_learning_rate for step in now.steps.values()]
    assert rates[:-1] == pytest.approx([step["learning_rate"] for step in then[1:]])


@pytest.mark.parametrize("engine", [True, pytest.param(False, marks=pytest.mark.chaos)])
def test_a_float16_run_keeps_its_loss_scale_and_its_count_of_overflows(tmp_path, engine):
    now, then = continued(tmp_path, "overflows", "--micro-batch-size 2", engine=engine)

    scales = [step.loss_scale for step in now.steps.values()]
    assert scales == [step["loss_scale"] for step in then]
    assert len(set(scales)) > 1
    assert now.losses == pytest.approx([step["loss"] for step in then], abs=2e-3)


@pytest.mark.chaos
def test_a_megatron_command_continues_with_its_own_flags(tmp_path):
    stored = RELEASED / "3005860/megatron"
    export(stored / "runs/focal", tmp_path / "out")
    flags = (stored / "focal.args").read_text().partition("pretrain_focal.py")[2]
    # The script's loss depends on the iteration, which Megatron no longer keeps in its arguments.
    script = (stored / "pretrain_focal.py").read_text()
    iteration = "global_vars.get_train_state().iteration"
    (tmp_path / "pretrain.py").write_text(script.replace("get_args().curr_iteration", iteration))

    now = run_stock(
        tmp_path / "stock",
        *(flags, "--no-rope-fusion --no-gradient-accumulation-fusion --num-workers 0"),
        # The frozen loop took the mean over all tokens of a batch, not over each microbatch.
        "--calculate-per-token-loss",
        *((tmp_path / "out" / FLAGS).read_text(), f"--load {tmp_path / 'out'}"),
        ranks=2,
        script=tmp_path / "pretrain.py",
        transformer_engine=True,
    )

    then = steps_of(stored / "runs/focal/steps.jsonl")[4:]
    assert now.losses == pytest.approx([step["loss"] for step in then], abs=1e-4)


@pytest.mark.chaos
def test_an_everstep_job_continues_from_the_export_and_survives_a_failure(tmp_path, monkeypatch):
    flags, then, variables = exported(tmp_path, "dense")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    job = run_job(
        tmp_path / "job",
        *(OWN_FLAGS, flags, f"--load {tmp_path / 'out'} --save saved --save-interval 4"),
        faults=[kill(10, "backward", replica=1, heal_at_step=0)],
        script=SCRIPT,
        transformer_engine=True,
    )

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert len(job.run.summary["failures"]) == 1
    losses = {step["step"]: step["loss"] for step in job.run.steps}
    assert losses == pytest.approx({step["step"]: step["loss"] for step in then}, abs=1e-4)
