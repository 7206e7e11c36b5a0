"""Megatron's Muon. No release of emerging-optimizers fits megatron-core 0.21, so `make chaos`
runs this with the oldest version."""

from importlib.util import find_spec

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.flags import EXPERTS
from tests.megatron.support.installation import installed
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.numbered import SCRIPT
from tests.megatron.support.shrinking import check_shrinks_and_grows

pytestmark = pytest.mark.skipif(not find_spec("emerging_optimizers"), reason="needs Muon's package")

MUON = "--optimizer muon --muon-fp32-matmul-prec high"
LAYER_WISE = f"{MUON} --use-distributed-optimizer"
QK_CLIP = "--qk-clip --qk-clip-threshold 0.01"
SHORT = f"{SMALL} --bf16 --train-iters 4 --global-batch-size 4 --eval-iters 0 --samples 64"


def check_with_a_spare(stock, folder, flags):
    options = {"script": SCRIPT, "transformer_engine": True}
    reference = stock(SHORT, flags, ranks=2, checkout=installed(), **options)
    assert any(name.endswith(":momentum_buffer") for name in reference.ranks[0].optimizer_state)
    job = run_job(folder, SHORT, flags, gpus=3, spares=1, faults=[kill(2, "backward")], **options)
    check_same_bits(job, reference)
    assert job.entries("plan")[-1]["snapshot"] is not None


@pytest.mark.chaos
def test_layer_wise_muon_with_qk_clip_ends_on_the_same_bits(stock, tmp_path):
    check_with_a_spare(stock, tmp_path, f"{LAYER_WISE} {QK_CLIP}")


@pytest.mark.chaos
@pytest.mark.parametrize(
    "flags",
    [
        f"{MUON} --tensor-model-parallel-size 2",
        f"{LAYER_WISE} --overlap-grad-reduce --overlap-param-gather --save saved --save-interval 3",
    ],
    ids=["TP2", "overlapped"],
)
def test_other_forms_of_muon_do_too(stock, tmp_path, flags):
    check_with_a_spare(stock, tmp_path, flags)


# Megatron's layer-wise optimizer needs bfloat16. Without clipping, and with sizes that are powers
# of two, the gradients are exact enough for the weights to round alike.
IN_BFLOAT16 = f"""{LAYER_WISE} {EXPERTS} {QK_CLIP} --bf16 --clip-grad 0
--expert-model-parallel-size 2"""


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("flags", "full", "fewer"),
    [(IN_BFLOAT16, 4, 2), (MUON, 2, 1)],
    ids=["layer-wise", "replicated"],
)
def test_the_job_shrinks_and_grows_again(stock, tmp_path, flags, full, fewer):
    flags = f"{flags} --global-batch-size {full}"
    check_shrinks_and_grows(stock, tmp_path, flags, full, fewer, checkout=installed())
