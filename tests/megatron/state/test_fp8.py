"""FP8 jobs that lose a rank resume from a snapshot, and end on stock Megatron's bits."""

import pytest

from tests.megatron.support import PROGRAMS
from tests.megatron.support.fp8 import BLOCKWISE, CURRENT, DELAYED, GATHER, MXFP8
from tests.megatron.support.jobs import check_in_place, check_same_bits, kill, run_job

NVFP4 = "--fp4-format e2m1 --fp4-param-gather"
PRECISION_AWARE = "--use-precision-aware-optimizer"
JOBS = {
    "delayed": DELAYED,
    "current": CURRENT,
    "blockwise": BLOCKWISE,
    "mxfp8": MXFP8,
    # From 0.21 on, this implies --reuse-grad-buf-for-mxfp8-param-ag.
    "mxfp8-gather": f"{MXFP8} {GATHER}",
    "mxfp8-gather-no-overlap": f"{MXFP8} {GATHER}".replace("--overlap-param-gather", ""),
    "nvfp4-gather": MXFP8.replace("--fp8-format hybrid --fp8-recipe mxfp8", NVFP4),
    "delayed-gather": f"{DELAYED} {GATHER}",
    "current-gather": f"{CURRENT} {GATHER}",
    "blockwise-gather": f"{BLOCKWISE} {GATHER}",
    # With float32, FusedAdam takes the FP8 weights for bfloat16 and keeps only their remainders.
    "delayed-gather-aware": f"{DELAYED} {GATHER} {PRECISION_AWARE} --main-params-dtype fp16",
    "blockwise-gather-aware": f"{BLOCKWISE} {GATHER} {PRECISION_AWARE} --exp-avg-dtype bf16",
    "current-aware": f"{CURRENT} {PRECISION_AWARE} --exp-avg-dtype bf16",
    "moments": f"{DELAYED} {PRECISION_AWARE} --exp-avg-dtype fp8 --exp-avg-sq-dtype fp8",
}
VIRTUAL_STAGES = """--num-layers 4 --pipeline-model-parallel-size 2
--num-layers-per-virtual-pipeline-stage 1"""
LAYOUTS = {
    "tensor": "--tensor-model-parallel-size 2 --sequence-parallel",
    "virtual-stages": VIRTUAL_STAGES,
    "experts": """--num-experts 4 --expert-model-parallel-size 2 --moe-grouped-gemm
        --disable-bias-linear --moe-token-dispatcher-type alltoall""",
    "recomputation": """--recompute-granularity full --recompute-method uniform
        --recompute-num-layers 1""",
    "fsdp": """--use-megatron-fsdp --data-parallel-sharding-strategy optim_grads_params
        --ckpt-format fsdp_dtensor --megatron-fsdp-main-grads-dtype fp32""",
}
SAVES = "--save saved --load saved --save-interval 2"
ALLOW_PICKLES = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"


def check_kill(stock, folder, flags, recovery="auto", **options):
    reference = stock(flags, ranks=2, transformer_engine=True, **options)
    assert all(it.any() for it in reference.ranks[0].weights.values() if it.ndim == 2 and len(it))
    faults, settings = [kill(3, "backward", heal_at_step=0)], [f"megatron.recovery={recovery}"]
    job = run_job(
        folder, flags, faults=faults, settings=settings, transformer_engine=True, **options
    )
    check_in_place(job, reference, kept=[recovery == "auto"])
    assert job.entries("plan")[-1]["snapshot"] is not None, job.run.output
    assert "loaded again" not in job.run.output


@pytest.mark.chaos
@pytest.mark.parametrize("recovery", ["auto", "restart"])
@pytest.mark.parametrize("name", JOBS)
def test_a_killed_job_ends_on_stock_bits(stock, tmp_path, name, recovery):
    check_kill(stock, tmp_path, JOBS[name], recovery)


@pytest.mark.chaos
@pytest.mark.parametrize("name", LAYOUTS)
def test_delayed_scaling_survives_a_kill_in_other_layouts(stock, tmp_path, name):
    check_kill(stock, tmp_path, f"{DELAYED} {GATHER} {LAYOUTS[name]}")


@pytest.mark.parametrize(
    "name",
    [
        "delayed",
        *(
            pytest.param(it, marks=pytest.mark.chaos)
            for it in ("mxfp8", "current", "blockwise", "nvfp4")
        ),
    ],
)
def test_frozen_weights_and_those_of_a_skipped_update_keep_their_scales(stock, tmp_path, name):
    script = PROGRAMS / "pretrain_stale_weights.py"
    check_kill(stock, tmp_path, JOBS[f"{name}-gather"], script=script)


@pytest.mark.chaos
def test_the_start_warns_of_checkpoints_that_will_not_load(tmp_path, monkeypatch):
    def dry_run(*flags):
        options = "--dry-run"
        return run_job(tmp_path, *flags, options=options, transformer_engine=True).run.output

    monkeypatch.delenv(ALLOW_PICKLES, raising=False)
    assert f"{ALLOW_PICKLES}=1" in dry_run(DELAYED, SAVES)
    assert ALLOW_PICKLES not in dry_run(CURRENT, SAVES)


@pytest.mark.chaos
def test_delayed_scaling_recovers_from_a_checkpoint_if_pickles_are_allowed(
    stock, tmp_path, monkeypatch
):
    monkeypatch.setenv(ALLOW_PICKLES, "1")
    # A checkpoint has only one replica's amax values of an evaluation.
    flags = DELAYED, SAVES, "--eval-iters 0"
    faults, settings = [kill(3, "backward", heal_at_step=0)], ["megatron.snapshots=false"]
    job = run_job(tmp_path, *flags, faults=faults, settings=settings, transformer_engine=True)
    check_same_bits(job, stock(*flags, ranks=2, transformer_engine=True))
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"
    assert ALLOW_PICKLES not in job.run.output
