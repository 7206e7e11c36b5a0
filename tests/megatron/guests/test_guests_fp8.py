"""A guest changes an FP8 job about as much as another layout changes stock Megatron's."""

import pytest

from tests.gpu.stock_megatron import results
from tests.megatron.support.flags import EXPERTS, SHARDED
from tests.megatron.support.fp8_noise import check_within_noise
from tests.megatron.support.guests import FLAGS, SETTINGS, degrees, shorten_messages
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.numbered import SCRIPT, samples

JOB = f"""{FLAGS} {SHARDED} --bf16 --sequence-parallel
--tensor-model-parallel-size 2 --kv-channels 16 --seq-length 32 --max-position-embeddings 128
--eval-interval 5 --train-iters 7"""
ONE_STEP = "--exit-interval 1 --save saved --save-interval 1 --no-save-optim"
TP1 = "--tensor-model-parallel-size 1"
GATHER = "--fp8-param-gather"
HISTORY = "--fp8-amax-history-len 16 --fp8-amax-compute-algo max"
BLOCKWISE = "--fp8-recipe blockwise --hidden-size 128 --kv-channels 64 --lr 0.002"
TP3 = "--tensor-model-parallel-size 3 --num-attention-heads 3 --ffn-hidden-size 48 --seq-length 48"
"""Without FP8, each of a guest's two ranks would get 24 columns and tokens."""
MXFP8 = f"--fp8-recipe mxfp8 --seq-length 64 {GATHER}"
"""From 0.21 on, this implies --reuse-grad-buf-for-mxfp8-param-ag."""
NVFP4 = "--fp4-format e2m1 --fp4-param-gather"
CASES = {
    "delayed, gathered": f"{HISTORY} {GATHER}",
    "delayed, defaults": "",
    "current": "--fp8-recipe tensorwise",
    "current, gathered, frozen": f"--fp8-recipe tensorwise {GATHER} --freeze linear_fc1",
    "blockwise": BLOCKWISE,
    "blockwise, gathered": f"{BLOCKWISE} {GATHER}",
    "precision-aware": f"{HISTORY} {GATHER} --use-precision-aware-optimizer --exp-avg-dtype bf16",
    "padded": f"{HISTORY} {GATHER} {TP3} --vocab-size 95",
    "nvfp4, padded": f"""{NVFP4} {TP3} --vocab-size 95 --kv-channels 32 --seq-length 96
        --ffn-hidden-size 96 --num-layers 1 --global-batch-size 4 --train-iters 5""",
    "mxfp8": MXFP8,
    "mxfp8, padded, frozen": f"""{MXFP8} {TP3} --vocab-size 95 --kv-channels 32 --seq-length 96
        --ffn-hidden-size 96 --freeze linear_fc1""",
}


@pytest.mark.chaos
@pytest.mark.parametrize("flags", CASES.values(), ids=CASES)
def test_an_fp8_job_continues_at_reduced_tp(stock, tmp_path, flags):
    tensor, options = 3 if TP3 in flags else 2, {"script": SCRIPT, "transformer_engine": True}
    has_default_scaling = not flags
    # Each TP degree would initialize other weights.
    in_bfloat16 = flags.replace(GATHER, "").replace(NVFP4, "")
    first = stock(JOB, in_bfloat16, ONE_STEP, TP1, **options).folder / "saved"
    precision = "" if NVFP4 in flags else "--fp8-format hybrid"
    flags = f"{JOB} {precision} {flags} --pretrained-checkpoint {first}"
    job = run_job(
        tmp_path,
        flags,
        gpus=2 * tensor,
        faults=[kill(3, "forward", 1)],
        settings=SETTINGS,
        patches=[shorten_messages],
        **options,
    )
    assert degrees(job)[1:] == [[tensor, tensor - 1]], job.run.output
    assert {entry["outcome"] for entry in job.entries("recovery_checked")} == {"verified"}
    reference = stock(flags, ranks=2 * tensor, **options)
    others = [stock(flags, TP1, ranks=2, **options)]
    if has_default_scaling:
        # Each scale then comes from the last microbatch of each replica, and a guest adds none.
        # Another TP degree leaves these samples as they are, but one replica fewer does not.
        others.append(stock(flags, ranks=tensor, **options))
    check_within_noise(job, reference, *others)
    assert samples(job) == samples(reference)


PP2 = f"{JOB} {TP1} --pipeline-model-parallel-size 2"
STAGES = f"{PP2} --fp8-format e4m3 {MXFP8}"
OVERLAP = "--overlap-param-gather"
OF_EXPERTS = f"""{STAGES} {EXPERTS} --pipeline-model-parallel-size 1 --expert-model-parallel-size 2
--moe-grouped-gemm --ffn-hidden-size 64 --num-layers 1"""


def check_same_casts(job, stock):
    """A guest with the same shards casts the same values, so only the order of sums differs."""
    assert job.run.summary["outcome"] == "completed", job.run.output
    first = job.entries("plan")[-1]["resume_step"]
    losses = [line["loss"] for line in job.run.steps]
    assert losses[first] == pytest.approx(stock.losses[first], abs=1e-6)
    # Some updated weights then round the other way. A step lowers the loss 40 times as much.
    assert losses == pytest.approx(stock.losses, abs=1e-3)
    norms = [step.grad_norm for step in stock.steps.values()]
    assert [line["grad_norm"] for line in job.run.steps] == pytest.approx(norms, rel=1e-2)
    assert not results.reports_beyond(stock, job.reports)


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param(STAGES, id="fewer stages"),
        pytest.param(STAGES.replace(OVERLAP, ""), id="no overlap", marks=pytest.mark.chaos),
        pytest.param(f"{PP2} {NVFP4}", id="nvfp4", marks=pytest.mark.chaos),
        pytest.param(OF_EXPERTS, id="reduced EP", marks=pytest.mark.chaos),
    ],
)
def test_a_guest_at_the_same_tp_casts_the_same_weights(stock, tmp_path, flags):
    flags += " --train-iters 5 --global-batch-size 4 --eval-interval 4"
    options = {"script": SCRIPT, "transformer_engine": True}
    faults = [kill(2, "forward", 1)]
    job = run_job(tmp_path, flags, gpus=4, faults=faults, settings=SETTINGS, **options)
    assert sum(map(sum, job.run.steps[-1]["degrees"])) == 3, job.run.output
    check_same_casts(job, stock(flags, ranks=4, **options))
