"""megatron-core's GPT trains alike with Transformer Engine's layers and with its local ones."""

import itertools
import re
import zlib

import pytest
import torch
import torch.distributed as dist

from tests.gpu.transformer_engine.kernel_checks import on_gpu, random

LENGTHS, VOCABULARY = [12, 8], 64
LLAMA = {
    "normalization": "RMSNorm",
    "gated_linear_unit": True,
    "activation_func": torch.nn.functional.silu,
    "add_bias_linear": False,
    "num_query_groups": 2,
}
# Every token goes to every expert, so that rounding cannot change a route.
EXPERTS = {"num_moe_experts": 3, "moe_router_topk": 3, "moe_token_dispatcher_type": "alltoall"}
MODELS = {"gpt": {}, "llama": LLAMA, "mixtral": LLAMA | EXPERTS}


def start_megatron():
    from megatron.core import parallel_state, tensor_parallel

    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    parallel_state.initialize_model_parallel(create_gloo_process_groups=False)
    tensor_parallel.model_parallel_cuda_manual_seed(0)


def build(name, with_engine):
    """The model with its optimizer. Those with Transformer Engine use its fusions too."""
    from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
    from megatron.core.models.gpt import GPTModel, gpt_layer_specs
    from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
    from megatron.core.transformer import TransformerConfig
    from megatron.core.transformer.module import Float16Module

    fusions = ["apply_rope_fusion", "moe_grouped_gemm", "moe_permute_fusion"]
    config = TransformerConfig(
        num_layers=2,
        hidden_size=32,
        num_attention_heads=4,
        hidden_dropout=0,
        attention_dropout=0,
        bf16=True,
        params_dtype=torch.bfloat16,
        transformer_impl="transformer_engine" if with_engine else "local",
        **dict.fromkeys(fusions, with_engine),
        **MODELS[name],
    )
    spec = gpt_layer_specs.get_gpt_decoder_block_spec(config, with_engine, config.normalization)
    model = GPTModel(config, spec, VOCABULARY, max(LENGTHS), position_embedding_type="rope")
    model = Float16Module(config, model.cuda())
    for role, parameter in by_role(model).items():
        noise = torch.randn(parameter.shape, generator=torch.manual_seed(zlib.crc32(role.encode())))
        parameter.data.copy_(noise / 5 + role.endswith("layernorm.weight"))
    model = DistributedDataParallel(
        config, DistributedDataParallelConfig(grad_reduce_in_fp32=True), model
    )
    settings = OptimizerConfig(lr=1e-2, bf16=True, params_dtype=torch.bfloat16)
    return model, get_megatron_optimizer(settings, [model], use_gloo_process_groups=False)


def by_role(model):
    """The parameters, under the names that they have in the local layers."""
    renamed = {}
    for name, parameter in model.named_parameters():
        name = name.replace("self_attention.linear_qkv.layer_norm_", "input_layernorm.")
        name = name.replace("mlp.linear_fc1.layer_norm_", "pre_mlp_layernorm.")
        name = re.sub(r"(linear_fc.\.weight)(\d+)", r"local_experts.\2.\1", name)
        renamed[name] = parameter
    return renamed


def microbatches(is_packed):
    """The same sequences, either one at a time or packed into one microbatch."""
    from megatron.core.packed_seq_params import PackedSeqParams

    text = torch.randint(VOCABULARY, (2, 1, sum(LENGTHS)), generator=torch.manual_seed(0)).cuda()
    if not is_packed:
        return [(tokens, labels, None) for tokens, labels in text.split(LENGTHS, 2)]
    offsets = torch.tensor([0, *itertools.accumulate(LENGTHS)], dtype=torch.int32).cuda()
    packing = PackedSeqParams(
        qkv_format="thd",
        cu_seqlens_q=offsets,
        cu_seqlens_kv=offsets,
        max_seqlen_q=max(LENGTHS),
        max_seqlen_kv=max(LENGTHS),
    )
    return [(*text, packing)]


def step(model, optimizer, batches):
    """Return the loss of each token, and the gradients."""
    model.zero_grad_buffer()
    optimizer.zero_grad()
    losses = []
    for tokens, labels, packing in batches:
        losses.append(model(tokens, None, None, labels=labels, packed_seq_params=packing))
        losses[-1].sum().backward()
    model.finish_grad_sync()
    grads = {role: each.main_grad.clone() for role, each in by_role(model).items()}
    optimizer.step()
    return torch.cat(losses, 1).detach(), grads


def distance(actual, expected):
    return ((actual - expected).norm() / expected.norm()).item()


@pytest.mark.parametrize(
    ("name", "is_packed"), [("gpt", False), ("llama", True), ("mixtral", False)]
)
@on_gpu
def test_a_step_agrees_with_the_local_layers(te, name, is_packed):
    start_megatron()
    fused = *build(name, with_engine=True), microbatches(is_packed)
    local = *build(name, with_engine=False), microbatches(is_packed=False)
    assert isinstance(fused[1].optimizer, te.optimizers.FusedAdam)

    (losses, grads), (expected_losses, expected_grads) = step(*fused), step(*local)
    assert distance(losses, expected_losses) < 0.01
    assert grads.keys() == expected_grads.keys()
    for role, grad in grads.items():
        assert distance(grad, expected_grads[role]) < 0.05, role

    (later, _), (expected_later, _) = step(*fused), step(*local)
    assert later.mean() < 0.9 * losses.mean()
    assert distance(later, expected_later) < 0.03


@pytest.mark.parametrize("score_function", ["softmax", "sigmoid", "sqrtsoftplus"])
@on_gpu
def test_the_fused_router_agrees_with_megatrons_own(te, score_function):
    from megatron.core.transformer.moe import moe_utils

    logits, dprobs = random(9, 8), random(9, 8).detach()

    def route(**options):
        common = {"score_function": score_function, "fused": options["fused"]}
        probs, routes = moe_utils.topk_routing_with_score_function(logits, 4, **common | options)
        counted, shares = moe_utils.compute_routing_scores_for_aux_loss(logits, 4, **common)
        loss = moe_utils.switch_load_balancing_loss_func(
            shares, counted.sum(0), 9, 4, 8, 0.5, fused=options["fused"]
        )
        return probs, routes, loss, torch.autograd.grad((probs * dprobs).sum() + loss, logits)

    other = {"use_pre_softmax": True}
    if score_function != "softmax":
        other = {"expert_bias": random(8).detach()}
    for options in {}, {"num_groups": 4, "group_topk": 2, "scaling_factor": 2.5, **other}:
        torch.testing.assert_close(route(fused=True, **options), route(fused=False, **options))
