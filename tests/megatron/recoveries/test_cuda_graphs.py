"""Jobs that replay CUDA graphs keep their processes and intact communicators through a failure."""

from math import nan

import pytest

from tests.megatron.support import wrong_gpus as naming
from tests.megatron.support.graphs import SHORT
from tests.megatron.support.jobs import check_in_place, kill, run_job
from tests.megatron.support.stragglers import check_named_in_turn


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("full_iteration --optimizer-cuda-graph", id="full", marks=pytest.mark.chaos),
        pytest.param("transformer_engine --hidden-dropout 0.1", id="engine"),
        pytest.param("local", marks=pytest.mark.chaos),
    ],
)
def test_ranks_with_captured_collectives_recover_in_place(stock, tmp_path, kind):
    flags = f"""{SHORT} --bf16 --tensor-model-parallel-size 2 --global-batch-size 2
    --use-distributed-optimizer --cuda-graph-impl {kind}"""
    expected = stock(flags, ranks=2, transformer_engine=True)
    faults = [kill(3, "optimizer", slot=1, heal_at_step=0)]
    job = run_job(tmp_path, flags, faults=faults, transformer_engine=True)
    check_in_place(job, expected, kept=[1])


@pytest.mark.chaos
def test_gpu_that_computes_nan_is_named_in_the_warm_up_after_a_recovery(tmp_path):
    flags = f"""{SHORT} --tensor-model-parallel-size 2 --global-batch-size 2
    --cuda-graph-impl transformer_engine --cuda-graph-modules attn"""
    faults = {3: (1, naming.BACKWARD, nan)}
    options = {"settings": ["rerun.on_correct_result=halt"], "spares": 1}
    job = naming.run(tmp_path, faults, flags, gpus=3, transformer_engine=True, **options)
    naming.check_removed_alone(job, faults)


def test_slow_gpu_is_named_although_attention_is_captured(tmp_path):
    flags = SHORT, "--num-layers 1 --cuda-graph-impl full_iteration"
    check_named_in_turn(tmp_path, flags, [{"replica": 1}], transformer_engine=True)
