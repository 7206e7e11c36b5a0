"""Transformer Engine's layers apply the same document masks and dropout as the local layers."""

import pytest

from everstep.trainer.selftest.gpu_check.session import RowVerdict
from tests.emulator.forking import call
from tests.own_loop.cuda.one_rank import first_rank, job_with_metadata
from tests.own_loop.cuda.packed import check_documents_are_isolated, computed
from tests.own_loop.engine.test_gpu_check_precisions import rows_of_check

pytestmark = pytest.mark.chaos

MODEL = {"num_layers": 2, "hidden_size": 32, "num_attention_heads": 4, "num_query_groups": 2}
MODEL |= {"hidden_dropout": 0.2, "init_method_std": 0.2, "recompute_granularity": "selective"}


def beside_local_layers(job, local):
    check_documents_are_isolated(job)
    for ours, theirs in zip(computed(job), computed(local), strict=True):
        assert (ours - theirs).norm() < 0.03 * theirs.norm()
    return type(first_rank(*job).decoder.layers[0].self_attention.core_attention).__name__


@pytest.mark.parametrize(
    ("rate", "core"),
    [(0, "TEDotProductAttention"), (0.2, "CausalAttention")],
)
def test_packed_microbatches_with_dropout(rate, core):
    model = MODEL | {"attention_dropout": rate}
    fused = job_with_metadata(model | {"megatron": {"apply_rope_fusion": True}})
    local = job_with_metadata(model | {"transformer_impl": "local"})
    assert call(beside_local_layers, fused, local, transformer_engine=True) == core


def test_the_row_of_gpu_check_holds(tmp_path):
    rows = rows_of_check(tmp_path, fp8=False, dropout="hidden_dropout")
    assert [row.verdict for row in rows] == [RowVerdict.HOLDS] * 4, rows
