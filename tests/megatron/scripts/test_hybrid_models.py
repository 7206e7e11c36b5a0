"""Models with Mamba and gated delta net layers, on the emulator's stand-ins for their kernels."""

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.hybrid import LAYERS, SCRIPT
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.shrinking import check_shrinks_and_grows

pytestmark = pytest.mark.chaos


def test_a_spare_continues_on_the_same_bits(stock, tmp_path):
    flags = SMALL, TUNED, LAYERS, "--train-iters 4 --global-batch-size 4 --eval-iters 0"
    options = {"script": SCRIPT, "transformer_engine": True}
    reference = stock(*flags, ranks=2, **options)
    assert sum(name.endswith("A_log") for name in reference.ranks[0].weights) == 2
    job = run_job(tmp_path, *flags, gpus=3, spares=1, faults=[kill(2, "backward")], **options)
    check_same_bits(job, reference)


def test_the_job_shrinks_and_grows_again(stock, tmp_path):
    flags = f"{LAYERS} --use-distributed-optimizer --global-batch-size 2"
    check_shrinks_and_grows(stock, tmp_path, flags, 2, 1, script=SCRIPT)
