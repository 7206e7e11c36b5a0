"""The distributed optimizer, with its mirrors, loses nothing with a worker."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import pytest
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from tests.own_loop.jobs.checks import check_comparison, check_like_calm
from tests.support.launcher import ONE_PIECE, SHORT_QUARANTINE, Run, run_job

pytestmark = pytest.mark.chaos

REPLICAS, SLOTS = 4, 2
SHARDED = "train.shard_optimizer=true"
JOB = [
    f"cluster.nodes={REPLICAS}",
    f"cluster.devices_per_node={SLOTS}",
    f"parallel.replicas={REPLICAS}",
    f"parallel.tensor={SLOTS}",
    "train.global_batch_size=10",
    "train.gradient_bucket_bytes=400000",
    "train.micro_batch_size=1",
    "train.seq_length=16",
    *SHORT_QUARANTINE,
]
# With a fifth replica there is always a guest, and the number of shards outlasts a loss.
FIVE = ["cluster.nodes=5", "parallel.replicas=5"]
PHASES = ("gather", "forward", "backward", "grad_sync", "vote", "optimizer")
FAULTS, SPACING, STEPS = 20, 9, 190
DOCUMENTS = Path(__file__).parents[3] / "docs"


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The job without failures, in one piece, whose optimizer is not divided."""
    overrides = [*JOB, f"train.steps={STEPS}", *ONE_PIECE]
    run = run_job(tmp_path_factory.mktemp("calm") / "job", overrides=overrides)
    assert run.exit_code == 0, run.output
    return run


def kill(
    step: int, replica: int, slot: int, phase: str, stage: int = 0, **kwargs: Any
) -> dict[str, Any]:
    target = {"replica": replica, "stage": 0, "slot": slot}
    fault = {"at_step": step, "phase": phase, "target": target, "kind": "sigkill"}
    return fault | {"heal_at_step": 0} | kwargs


@pytest.mark.parametrize("size", [[], FIVE], ids=["four", "five"])
def test_twenty_faults_of_one_worker_each_change_nothing(
    tmp_path: Path, calm: Run, size: list[str]
) -> None:
    """Each phase comes three times, also that in which parameters are gathered."""
    rng = Random(7)
    faults = [
        kill(
            5 + SPACING * number,
            rng.randrange(REPLICAS),
            rng.randrange(SLOTS),
            PHASES[number % len(PHASES)],
            heal_at_step=rng.choice((0, 8 + SPACING * number)),
        )
        for number in range(FAULTS)
    ]
    run = run_job(tmp_path / "job", faults, [*JOB, *size, SHARDED, f"train.steps={STEPS}"])
    assert run.exit_code == 0, run.output
    summary = run.summary
    assert (summary["outcome"], summary["lost_steps"], summary["restores"]) == ("completed", 0, [])
    # Owners and mirrors, after every step.
    assert summary["replicas_bitwise_equal"] is True
    assert not [entry for entry in run.journal if entry["event"] == "replicas_differ"]
    check_comparison(run.directory, calm.directory, tolerance=1e-9)
    assert len([entry for entry in run.journal if entry["event"] == "fault_injected"]) >= 15
    assert run.left_over == ()


def test_shards_are_cut_anew_as_replicas_change_their_roles(tmp_path: Path, calm: Run) -> None:
    """An owner becomes a guest; then too few replicas are whole for shards; then both return."""
    faults = [kill(3, 0, 1, "backward", heal_at_step=9), kill(6, 2, 0, "gather", heal_at_step=9)]
    steps = ["train.steps=24", f"train.decay_steps={STEPS}", "sdc.every_steps=1"]
    run = run_job(
        tmp_path / "job", faults, [*JOB, *FIVE, SHARDED, *steps, "sdc.check_reduced=true"]
    )
    assert run.exit_code == 0, run.output
    summary = run.summary
    assert (summary["lost_steps"], summary["restores"]) == (0, [])
    assert summary["replicas_bitwise_equal"] is True
    assert not [entry for entry in run.journal if entry["event"] == "anomaly"]
    plans = [entry for entry in run.journal if entry["event"] == "plan"]
    assert [len(each.get("holders", ())) for each in (*plans[:3], plans[-1])] == [2, 2, 0, 2]
    losses = [step["loss"] for step in run.steps]
    assert losses == pytest.approx([step["loss"] for step in calm.steps[:24]], abs=1e-9)


def test_owner_and_mirror_lost_at_once_are_restored(tmp_path: Path) -> None:
    faults = [kill(8, 0, 1, "forward"), kill(8, 2, 1, "forward")]
    overrides = [*JOB, SHARDED, "train.steps=16", "checkpoint.every_steps=4"]
    run = run_job(tmp_path / "job", faults, overrides)
    assert run.exit_code == 0, run.output
    (restore,) = run.summary["restores"]
    assert "no surviving worker holds KV groups 2-3, MLP columns 85-169" in restore["reason"]
    assert "of 2, which replicas 0 and 2 held" in restore["reason"]
    assert restore["step"] in (3, 7)


@pytest.mark.parametrize("first", [True, False])
def test_a_job_goes_on_with_its_optimizer_divided_or_not(
    tmp_path: Path, calm: Run, first: bool
) -> None:
    """Half of the steps each way, the second half at another layout."""
    schedule = f"train.decay_steps={STEPS}"
    halves = [
        ("train.steps=6", first, ()),
        ("train.steps=12", not first, ("parallel.tensor=1", "cluster.devices_per_node=1")),
    ]
    for steps, is_sharded, more in halves:
        sharded = f"train.shard_optimizer={str(is_sharded).lower()}"
        overrides = [*JOB, steps, schedule, sharded, "checkpoint.every_steps=6", *more]
        run = run_job(tmp_path / "job", overrides=overrides)
        assert run.exit_code == 0, run.output
    losses = [step["loss"] for step in run.steps]
    assert losses == pytest.approx([step["loss"] for step in calm.steps[:12]], abs=1e-9)


def test_a_job_on_documents_of_its_own(tmp_path: Path) -> None:
    """From text to losses: with the optimizer divided and a worker killed, and without."""
    texts = sorted(map(str, DOCUMENTS.glob("*.md")))
    prefix = tmp_path / "documents"
    built = CliRunner().invoke(app, ["data", "build", *texts, "--out", str(prefix), "--append-eod"])
    assert built.exit_code == 0, built.output
    data = [
        "data.kind=megatron",
        f"data.path={prefix}",
        "data.split=80,20",
        "train.steps=20",
        "train.valid_every=5",
        "train.valid_samples=6",
    ]
    calm = run_job(tmp_path / "calm", overrides=data)
    assert calm.exit_code == 0, calm.output
    sharded = run_job(tmp_path / "sharded", overrides=[*data, SHARDED])
    check_like_calm(sharded, calm, tolerance=0.0, failures=0)
    struck = run_job(tmp_path / "struck", [kill(9, 1, 2, "backward")], [*data, SHARDED])
    check_like_calm(struck, calm, tolerance=1e-9, failures=1)
    for run in (sharded, struck):
        measured = [step["valid_loss"] for step in run.steps]
        expected = [step["valid_loss"] for step in calm.steps]
        assert [each is None for each in measured] == [each is None for each in expected]
        assert [v for v in measured if v] == pytest.approx([v for v in expected if v], abs=1e-9)


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_stages_with_a_tied_embedding_in_half_precision(tmp_path: Path, dtype: str) -> None:
    """The same losses bit for bit, validation too, until a worker is killed."""
    job = [
        "parallel.tensor=2",
        "parallel.pipeline=2",
        "model.untie_embeddings_and_output_weights=false",
        f"train.dtype={dtype}",
        "train.steps=12",
        "train.valid_every=3",
        "train.valid_samples=9",
        f"data.valid={DOCUMENTS / 'resume.md'}",
    ]
    calm = run_job(tmp_path / "calm", overrides=job)
    assert calm.exit_code == 0, calm.output
    run = run_job(tmp_path / "job", [kill(7, 1, 1, "forward")], [*job, SHARDED])
    assert run.exit_code == 0, run.output
    assert (run.summary["lost_steps"], run.summary["replicas_bitwise_equal"]) == (0, True)
    names = "loss", "valid_loss", "grad_norm", "loss_scale", "weights_digest"
    for before, now in zip(calm.steps[:7], run.steps, strict=False):
        assert [before[name] for name in names] == [now[name] for name in names]
    for before, now in zip(calm.steps, run.steps, strict=True):
        assert now["loss"] == pytest.approx(before["loss"], abs=0.05)
