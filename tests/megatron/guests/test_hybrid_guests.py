"""A HybridModel of attention, MLP and MoE layers has guests, as a GPTModel does."""

from functools import partial

import pytest
import torch

from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import EXPERTS, LLAMA, MLA, MTP, SHARDED
from tests.megatron.support.guests import (
    FLAGS,
    check_like_stock,
    degrees,
    run_with_guests,
    steps_with_equal_weights,
)
from tests.megatron.support.hybrid import LAYERS, SCRIPT
from tests.megatron.support.jobs import kill

pytestmark = pytest.mark.chaos

JOB = f"{FLAGS} {SHARDED} --num-layers 4 --eval-iters 0"
TP4 = "--tensor-model-parallel-size 4 --sequence-parallel --train-iters 8"
MODELS = {
    "dense": f"--hybrid-layer-pattern *-*- {LLAMA} --num-attention-heads 8 --num-query-groups 4",
    "MoE": f"--hybrid-layer-pattern *-*E {EXPERTS} --moe-shared-expert-intermediate-size 16",
    "MLA and MTP": f"--hybrid-layer-pattern +-+E/+E {EXPERTS} {MLA} {MTP} --hidden-size 24",
}
EDITED = """
import runpy
from megatron.core.models.hybrid.hybrid_layer_specs import hybrid_stack_spec
from megatron.training.models import hybrid

layers = hybrid_stack_spec.submodules

def build_with(**changes):
    plain = hybrid.HybridModel
    hybrid.HybridModel = lambda **named: plain(**named | changes)

{edit}
runpy.run_path("{script}", run_name="__main__")
"""


@pytest.mark.parametrize("name", MODELS)
def test_a_replica_goes_from_tp4_to_tp3_and_back(stock, tmp_path, name):
    flags = JOB, TP4, MODELS[name]
    faults = [kill(1, "backward", 1, heal_at_step=2)]
    patches = [partial(wait_for_growth, 5)]
    job = run_with_guests(tmp_path, *flags, gpus=8, faults=faults, patches=patches, script=SCRIPT)
    assert degrees(job) == [[4, 4], [4, 3], [4, 4]], job.run.output
    reference = stock(*flags, ranks=8, script=SCRIPT, transformer_engine=True)
    check_like_stock(job, reference)
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        torch.testing.assert_close(ours.optimizer_state, theirs.optimizer_state, atol=1e-5, rtol=0)
    assert {*steps_with_equal_weights(job)} >= {1, 2, 3}


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        ("layers.attention_layer = layers.gdn_layer", "self_attention is a GatedDeltaNet"),
        ("build_with(hybrid_layer_pattern='*-|M-')", "with the layer pattern '*-|M-'"),
        ("build_with(hybrid_layer_pattern='*-|*-')", "layer pattern without the flags"),
    ],
    ids=["custom spec", "other pattern", "fixed stages"],
)
def test_a_model_that_does_not_follow_its_flags_drops_the_replica(tmp_path, edit, reason):
    script = tmp_path / "train.py"
    script.write_text(EDITED.format(edit=edit, script=SCRIPT))
    flags = f"{JOB} {LAYERS} --hybrid-layer-pattern *-|*- --pipeline-model-parallel-size 2"
    options = {"script": script, "faults": [kill(1, "forward", 1)]}
    job = run_with_guests(tmp_path, flags, "--train-iters 3", gpus=4, **options)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert reason in job.entries("guests_refused")[0]["reason"]
    assert [line["degrees"] for line in job.run.steps[1:]] == [[[1, 1]]] * 2
