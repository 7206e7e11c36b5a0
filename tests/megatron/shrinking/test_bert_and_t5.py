"""BERT and T5 continue on a spare with the same bits, or on fewer replicas, and get no guest."""

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support import PROGRAMS
from tests.megatron.support.guests import SETTINGS, check_like_stock, degrees
from tests.megatron.support.jobs import check_same_bits, kill, run_job

pytestmark = pytest.mark.chaos

OPTIONS = {"script": PROGRAMS / "pretrain_masked.py", "transformer_engine": True}
BERT = f"{SMALL} --train-iters 5 --attention-backend unfused --no-persist-layer-norm"
T5 = f"{BERT} --decoder-seq-length 8 --calculate-per-token-loss"
# Dropout is on. Adam would amplify the rounding of tiny gradients.
EXACT = "--adam-eps 1e-3"


@pytest.mark.parametrize(
    ("flags", "tokens"),
    [
        pytest.param(T5, 16 + 8, id="T5"),
        pytest.param(f"{BERT} --pipeline-model-parallel-size 2", 16, id="BERT"),
    ],
)
def test_a_spare_takes_a_lost_rank(stock, tmp_path, flags, tokens):
    faults = [kill(3, "backward")]
    job = run_job(tmp_path, flags, TUNED, gpus=3, spares=1, faults=faults, **OPTIONS)
    check_same_bits(job, stock(flags, TUNED, ranks=2, **OPTIONS))
    assert job.entries("plan")[-1]["action"] == "SWAP_SPARE"
    assert {line["tokens"] for line in job.run.steps} == {8 * tokens}


@pytest.mark.parametrize("flags", [pytest.param(BERT, id="BERT"), pytest.param(T5, id="T5")])
def test_fewer_replicas_follow_a_growing_batch(stock, tmp_path, flags):
    """Two replicas share 3 microbatches and then 9, so one of them pads each step."""
    flags = flags.replace("--global-batch-size 8", "--step-batch-size-schedule 0:6,280:18"), EXACT
    flags += ("--samples 60",)
    job = run_job(tmp_path, *flags, gpus=3, faults=[kill(2, "backward", 1)], **OPTIONS)
    reference = stock(*flags, ranks=3, **OPTIONS)
    assert degrees(job) == [[1, 1, 1], [1, 1]]
    assert [line["samples"] for line in job.run.steps] == [6, 6, 6, 18, 18]
    check_like_stock(job, reference)


@pytest.mark.parametrize("flags", [BERT, T5], ids=["BERT", "T5"])
def test_a_damaged_replica_is_dropped_though_guests_are_asked_for(stock, tmp_path, flags):
    """T5 is known by its flags. With this tokenizer, BERT is known only once it is built."""
    flags = flags, EXACT, "--tensor-model-parallel-size 2 --train-iters 3"
    faults = [kill(1, "forward", 1)]
    job = run_job(tmp_path, *flags, gpus=4, faults=faults, settings=SETTINGS, **OPTIONS)
    assert degrees(job) == [[2, 2], [2]]
    assert "GPTModel" in job.entries("plan")[-1]["reason"]
    check_like_stock(job, stock(*flags, ranks=4, **OPTIONS))
