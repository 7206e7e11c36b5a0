"""A job with NCCL EP and a rank capacity factor recovers and shrinks."""

from functools import partial

import pytest

from tests.megatron.support import PROGRAMS
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.guests import FLAGS, check_like_stock, degrees, run_with_guests
from tests.megatron.support.jobs import check_same_bits, kill, run_job

JOB = f"""{FLAGS} --train-iters 10 --use-distributed-optimizer --num-experts 4 --moe-router-topk 2
--swiglu --disable-bias-linear --moe-aux-loss-coeff 0.1 --moe-grouped-gemm --moe-router-dtype fp32
--expert-model-parallel-size 2 --moe-token-dispatcher-type flex
--moe-flex-dispatcher-backend ncclep"""
SCRIPT = {"script": PROGRAMS / "pretrain_with_nccl_ep.py", "transformer_engine": True}
AMPLE = "--moe-expert-rank-capacity-factor 2 --moe-paged-stash"
OVERFLOWS = "--moe-expert-rank-capacity-factor 0.1"


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("factor", "damaged", "replicas"),
    [(AMPLE, "guest", 3), (OVERFLOWS, "drop", 2)],
)
def test_the_job_continues_without_a_gpu_and_grows_back(stock, tmp_path, factor, damaged, replicas):
    reference = stock(JOB, factor, ranks=4, **SCRIPT)
    job = run_with_guests(
        tmp_path,
        JOB,
        factor,
        gpus=4,
        faults=[kill(1, "forward", 3, heal_at_step=2)],
        patches=[partial(wait_for_growth, 6)],
        settings=[f"megatron.damaged_replicas={damaged}"],
        **SCRIPT,
    )
    assert [len(plan) for plan in degrees(job)] == [4, replicas, 4], job.run.output
    check_like_stock(job, reference)


@pytest.mark.chaos
@pytest.mark.parametrize("factor", [AMPLE, OVERFLOWS])
def test_a_kill_ends_on_the_bits_of_stock_megatron(stock, tmp_path, factor):
    reference = stock(JOB, factor, ranks=2, **SCRIPT)
    job = run_job(
        tmp_path, JOB, factor, gpus=3, spares=1, faults=[kill(3, "backward", 1)], **SCRIPT
    )
    check_same_bits(job, reference)
