"""Megatron's recomputation of activations proves a GPU wrong whose attention errs."""

from pathlib import Path

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.jobs import TINY, check_same_bits, run_job

SELECTIVE = "--recompute-granularity selective"
EXPERTS = "--num-experts 2 --disable-bias-linear"
FULL = "--recompute-granularity full --recompute-method uniform --recompute-num-layers 1"


def spoil_attention():
    """A patch: from iteration 22 on, GPU 1 flips a low bit in each recomputed attention."""
    from everstep.trainer.rank.steps import StepCoordinator

    def model_built(steps, state, plain=StepCoordinator.model_built):
        import torch

        def bmm(*args, plain=torch.bmm):
            output = plain(*args)
            if steps._committer.done >= 20 and torch.is_grad_enabled():
                output.data.view(torch.int16)[0, 0, 0] ^= 1
            return output

        if steps._assignment.spec.member.device.index == 1:
            torch.bmm = bmm
        plain(steps, state)

    StepCoordinator.model_built = model_built


def test_a_gpu_whose_attention_errs_is_removed(tmp_path):
    flags = *TINY, SELECTIVE, "--train-iters 36"
    job = run_job(tmp_path, *flags, gpus=3, spares=1, patches=[spoil_attention])

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [(it["device"], it["kind"]) for it in job.entries("failure")] == [("node0/1", "sdc")]
    assert "layers.0.self_attention.core_attention" in job.run.output


def note_comparisons():
    """A patch: each rank writes down the roles with equal runs, or else what has differed."""
    from everstep.trainer.features.numerics.recomputation.feature import Determinism

    def is_proof(self, role, first, second, plain=Determinism.is_proof):
        found = role
        if first.chance != second.chance:
            found = "other-random-numbers"
        elif first.form != second.form or not first.inputs.equal(second.inputs):
            found = "other-inputs"
        elif not first.output.equal(second.output):
            found = "other-output"
        with Path("compared").open("a") as file:
            print(found, file=file)
        return plain(self, role, first, second)

    Determinism.is_proof = is_proof


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("more", "engine", "roles"),
    [
        (
            f"{TINY[2]} {FULL} --pipeline-model-parallel-size 2",
            False,
            {"input_layernorm", "pre_mlp_layernorm"},
        ),
        (
            f"{FULL} --tensor-model-parallel-size 2 --sequence-parallel --qk-layernorm",
            True,
            {"q_layernorm", "k_layernorm"},
        ),
        (f"{FULL} --fp8-format hybrid", True, set()),
        (
            f"{SELECTIVE} --recompute-modules core_attn layernorm {EXPERTS}",
            True,
            {"pre_mlp_layernorm"},
        ),
    ],
)
def test_a_healthy_job_is_compared_and_keeps_its_bits(stock, tmp_path, more, engine, roles):
    flags = SMALL, TUNED, more, "--train-iters 9"
    job = run_job(tmp_path, *flags, transformer_engine=engine, patches=[note_comparisons])

    check_same_bits(job, stock(*flags, ranks=2, transformer_engine=engine))
    assert {*(tmp_path / "compared").read_text().split()} == {"core_attention", *roles}


@pytest.mark.chaos
def test_a_recomputation_that_draws_other_random_numbers_is_not_compared(tmp_path):
    flags = SMALL, TUNED, FULL, "--fp8-format hybrid --te-rng-tracker"
    run_job(tmp_path, *flags, gpus=1, transformer_engine=True, patches=[note_comparisons])
    assert {*(tmp_path / "compared").read_text().split()} == {"other-random-numbers"}
