"""A GPU whose matrix products are wrong, although the loss and the gradient norm look normal."""

from functools import partial

import pytest

from everstep.elastic.checkpoint.megatron_tracker import iterations, tracked_iteration
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.controller.results.proofs import NEEDED_PROOFS
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.commands import everstep
from tests.megatron.support.jobs import EVERY_STEP, check_same_bits, run_job

FLAGS = SMALL, TUNED, "--num-layers 1 --train-iters 24 --eval-iters 0 --attention-backend unfused"
FIRST_STEP = 5
"""A small model's next check is in step 7, just before a save whose retention must know of it."""


def spoil_products(devices):
    """A patch: from `FIRST_STEP` on, these GPUs add a little to one element of each product."""
    from everstep.trainer.features.hangs.watch import RankMonitor

    def time_model(watch, chunks, plain=RankMonitor.time_model):
        from everstep.trainer.tools.emulator.engine import gemm

        def multiply(*operands, sound=gemm._product):
            product = sound(*operands)
            if watch.step >= FIRST_STEP:
                product.view(-1)[5:6].add_(product.abs().max())
            return product

        plain(watch, chunks)
        if str(watch._assignment.spec.member.device) in devices:
            gemm._product = multiply

    RankMonitor.time_model = time_model


def run(folder, devices, *flags, **options):
    options |= {"patches": [partial(spoil_products, devices)], "settings": [EVERY_STEP]}
    job = run_job(folder, *FLAGS, *flags, transformer_engine=True, **options)
    assert job.run.summary["outcome"] == "completed", job.run.output
    return job


def test_proofs_remove_the_gpu_and_the_job_returns_to_the_checkpoint_before_its_errors(tmp_path):
    job = run(tmp_path, ["node0/1"], "--save saved --save-interval 4 --save-retain-interval 100")

    assert {proof["device"] for proof in job.entries("proof")} == {"node0/1"}, job.run.output
    (proven,) = job.entries("gpu_proven")
    assert proven["step"] >= FIRST_STEP
    assert [(it["device"], it["kind"]) for it in job.entries("failure")] == [("node0/1", "sdc")]
    assert [len(ranks) for ranks in job.processes] == [2, 1]
    assert iterations(tmp_path / "saved") == [proven["checkpoint"] + 1, 24]
    assert "GPU node0/1 is faulty, and is removed" in job.run.output
    (rollback,) = job.entries("rollback")
    assert (rollback["resume_step"], rollback["data"]) == (proven["checkpoint"] + 1, None)
    assert [line["step"] for line in job.run.steps] == [*range(24)]


@pytest.mark.chaos
def test_with_a_spare_the_job_ends_with_the_losses_and_weights_of_torchrun(stock, tmp_path):
    job = run(tmp_path, ["node0/1"], "--save saved --save-interval 4", gpus=3, spares=1)

    assert [it["resume_step"] for it in job.entries("rollback")] == [4], job.run.output
    check_same_bits(job, stock(*FLAGS, ranks=2, transformer_engine=True))
    assert 8 in iterations(tmp_path / "saved" / SKIPPED)
    status = " ".join(everstep("status", job.run.directory).output.split())
    assert "Errors may have begun earlier" in status and "rollback RUN_DIR --to 3" in status


@pytest.mark.chaos
def test_a_check_that_all_gpus_fail_is_switched_off_and_costs_none(tmp_path):
    job = run(tmp_path, ["node0/0", "node0/1"])

    assert [entry["kind"] for entry in job.entries("check_off")] == ["product"], job.run.output
    assert not job.entries("gpu_proven") and not job.entries("failure")
    assert len(job.processes) == 1


@pytest.mark.chaos
def test_a_job_that_needs_the_gpu_ends_and_leaves_only_the_checkpoint_before_its_errors(tmp_path):
    flags = "--pipeline-model-parallel-size 2 --num-layers 2 --train-iters 60"
    job = run_job(
        *(tmp_path, *FLAGS, flags, "--save saved --save-interval 4"),
        transformer_engine=True,
        patches=[partial(spoil_products, ["node0/1"])],
        settings=[EVERY_STEP, "cluster.return_timeout_seconds=1"],
    )

    assert job.run.summary["outcome"] == "saved", job.run.output
    assert [(it["device"], it["kind"]) for it in job.entries("failure")] == [("node0/1", "sdc")]
    assert len(job.entries("proof")) == NEEDED_PROOFS
    assert iterations(tmp_path / "saved") == [4] and tracked_iteration(tmp_path / "saved") == 4
