"""Megatron-FSDP and HSDP: no rank has the full weights, and the optimizer updates DTensors."""

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.flags import EXPERTS, FSDP, FULLY_SHARDED
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.shrinking import check_shrinks_and_grows

HSDP = f"{FULLY_SHARDED} --num-distributed-optimizer-instances 2"
SHORT = f"{SMALL} --bf16 --train-iters 4 --global-batch-size 4 --micro-batch-size 1 --eval-iters 0"


def chaos(name, *values):
    return pytest.param(*values, id=name, marks=pytest.mark.chaos)


@pytest.mark.parametrize(
    ("flags", "ranks"),
    [
        pytest.param(FULLY_SHARDED, 2, id="FSDP"),
        chaos("HSDP", f"{HSDP} --save saved --save-interval 3", 4),
        chaos("ZeRO-1", f"{FSDP} --data-parallel-sharding-strategy optim", 2),
    ],
)
def test_a_spare_continues_on_the_same_bits(stock, tmp_path, flags, ranks):
    reference = stock(SHORT, flags, ranks=ranks, transformer_engine=True)
    assert any(name.endswith(":exp_avg") for name in reference.ranks[0].optimizer_state)
    faults = [kill(2, "backward", 1)]
    job = run_job(
        tmp_path, SHORT, flags, gpus=ranks + 1, spares=1, faults=faults, transformer_engine=True
    )
    check_same_bits(job, reference)
    assert job.entries("plan")[-1]["snapshot"] is not None


@pytest.mark.parametrize(
    ("flags", "full", "fewer"),
    [
        chaos(
            "FSDP", f"{FULLY_SHARDED} --global-batch-size 3 --save saved --save-interval 5", 3, 2
        ),
        chaos("HSDP", f"{HSDP} --global-batch-size 4", 4, 2),
        chaos(
            "outer shards", f"{HSDP} --outer-dp-sharding-strategy optim --global-batch-size 4", 4, 2
        ),
        chaos(
            "TP and experts",
            f"""{FULLY_SHARDED} {EXPERTS} --tensor-model-parallel-size 2 --sequence-parallel
        --expert-model-parallel-size 2 --expert-tensor-parallel-size 1 --global-batch-size 2""",
            4,
            2,
        ),
    ],
)
def test_the_job_shrinks_and_grows_again(stock, tmp_path, flags, full, fewer):
    check_shrinks_and_grows(stock, tmp_path, flags, full, fewer)
