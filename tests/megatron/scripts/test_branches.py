"""A branch between two releases keeps the levels for which it has the code."""

from argparse import Namespace
from pkgutil import resolve_name

import pytest
import torch

from everstep.trainer.adapter import features
from everstep.trainer.features.reduced_tp.guest_model import limits, script
from everstep.trainer.hooks import names
from everstep.trainer.hooks.bridge.config import default_flags

TRANSFORMER = "megatron.core.transformer"
MODELS = {"dense": (None, None), "MoE": (4, None), "MTP": (None, 1)}


@pytest.fixture(autouse=True)
def _fresh_answers():
    resolve_name("megatron.training.training")
    names._missing.cache_clear()
    yield
    names._missing.cache_clear()


# With the next number, a release must also have the names that are new in it.
@pytest.mark.parametrize("offset", [-5, -3, -1, 1])
def test_the_version_number_costs_no_feature(monkeypatch, offset):
    monkeypatch.setattr("megatron.core.package_info.MINOR", names.imported_version()[1] + offset)
    assert [it.name for it in features.in_order() if not it.suits_all_jobs()] == []


@pytest.mark.parametrize(
    ("name", "flags"),
    [
        ("fp8_utils.get_fp8_context", {"fp8": "hybrid"}),
        ("fp8_utils.is_float8tensor", {"fp4": "e2m1"}),
        ("optimizer.grad_scaler.DynamicGradScaler", {"fp16": True}),
        ("optimizer.distrib_optimizer.DistributedOptimizer", {"use_distributed_optimizer": True}),
        ("transformer.cuda_graphs.TECudaGraphHelper", {"cuda_graph_impl": "transformer_engine"}),
        ("pipeline_parallel.schedules.get_schedule_table", {"pipeline_model_parallel_size": 2}),
    ],
)
def test_only_the_jobs_whose_flags_use_a_name_need_it(monkeypatch, name, flags):
    def why(**given):
        flags = Namespace(**{"cuda_graph_impl": "none", "pipeline_model_parallel_size": 1} | given)
        return features.why_no_snapshots(flags, has_fsdp=False) or features.why_no_guests(flags)

    monkeypatch.delattr(f"megatron.core.{name}")
    assert why() == ""
    assert name in why(**flags)


@pytest.mark.parametrize(
    ("name", "model", "still_shrinks"),
    [
        ("moe.router.TopKRouter._maintain_float32_expert_bias", "MoE", True),
        ("moe.moe_utils.MoEAuxLossAutoScaler", "MoE", False),
        ("moe.moe_logging.MoEMetricsTracker", "MoE", False),
        ("multi_token_prediction.MTPLossAutoScaler", "MTP", False),
        ("multi_token_prediction.MTPLossLoggingHelper", "MTP", False),
    ],
)
def test_only_the_models_that_run_a_name_need_it(monkeypatch, name, model, still_shrinks):
    monkeypatch.delattr(f"{TRANSFORMER}.{name}")
    assert features.why_no_guests() == ""
    for kind, (experts, mtp) in MODELS.items():
        why = features.why_not_fewer(has_experts=bool(experts), has_mtp=bool(mtp))
        assert name in why if kind == model and not still_shrinks else not why
        why = features.why_no_padding(Namespace(num_experts=experts, mtp_num_layers=mtp))
        assert name in why if kind == model else not why


def test_a_fork_that_renames_a_new_name_does_not_pass_for_an_early_branch(monkeypatch):
    name = "megatron.training.config.container.PretrainConfigContainer.get_batch_parallel_size"
    monkeypatch.delattr(name)
    assert name in features.why_not_fewer()


def test_the_output_layer_of_dev_is_known():
    module = {"__module__": f"{TRANSFORMER}.linear_cross_entropy"}
    model = torch.nn.Sequential(type("LinearCrossEntropyModule", (torch.nn.Module,), module)())
    model.config = Namespace()
    assert script.unknown_layer([model]) == ""


@pytest.mark.parametrize(
    ("flags", "degrees"),
    [
        ({"cross_entropy_fusion_impl": "linear"}, [1, 2, 3, 4]),
        ({"cross_entropy_fusion_impl": "linear", "cross_entropy_loss_fusion": True}, [1, 2, 4]),
        ({"head_wise_attn_gate": True}, [4]),
    ],
)
def test_flags_of_dev_limit_the_degrees(flags, degrees):
    sizes = {"tensor_model_parallel_size": 4, "num_attention_heads": 8, "ffn_hidden_size": 64}
    assert limits.degrees_of(Namespace(**default_flags() | sizes | flags))[0] == degrees
