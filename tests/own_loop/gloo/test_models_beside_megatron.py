"""Our router, experts, attention, MTP and hybrid layers, compared with megatron-core's.

Those compute some things in float32, which bounds how well the two can agree.
"""

from dataclasses import replace
from importlib.metadata import version
from importlib.util import find_spec

import pytest
import stock
import torch
from dense import relative_difference
from families import EXPERTS, FAMILIES, LATENT, OTHERS, SIZES, model
from test_models import job

from everstep.ntp.layout.atoms import Update
from everstep.ntp.uneven.model import attention, latent, megatron_layers
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.definition import GPT_OPTIONS, slot_config
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.measure import EXACT, measure, whole_slot
from everstep.ntp.uneven.model.router import follow_counts
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of

pytestmark = pytest.mark.chaos

DEEPSEEK = {k: v for k, v in FAMILIES["deepseek_v3"]["megatron"].items() if k not in LATENT}
MODELS = {
    "deepseek": model(EXPERTS | {"moe_router_topk": 4}, **DEEPSEEK | {"mtp_num_layers": 2}),
    "qwen3_moe": FAMILIES["qwen3_moe"],
    "qwen2_moe": OTHERS["qwen2_moe"],
    "sinks_and_windows": SIZES
    | {"activation": "quick_gelu", "megatron": FAMILIES["gpt_oss"]["megatron"]},
    "windows": model(SIZES, window_size=[3, 0]),
    "hybrid": FAMILIES["hybrid"],
}


def megatrons(defined):
    from megatron.core.models.gpt import GPTModel
    from megatron.core.models.gpt import gpt_layer_specs as specs
    from megatron.core.transformer import ModuleSpec, multi_token_prediction

    stock.begin()
    multi_token_prediction.is_inference_column_parallel_linear = lambda _: False
    config = slot_config(defined, EXACT, whole_slot(defined))
    config.mtp_num_layers = defined.config.mtp_num_layers
    config.mtp_normalize_loss_by_main_tokens = True
    config.moe_token_dispatcher_type, config.moe_router_dtype = "allgather", "fp64"
    block = specs.get_gpt_decoder_block_spec(config, False)
    if pattern := config.hybrid_layer_pattern:
        from megatron.core.models.hybrid.hybrid_block import HybridStack, HybridStackSubmodules
        from megatron.core.models.hybrid.hybrid_model import HybridModel

        kinds = megatron_layers.HYBRID_LAYERS
        layers = {kinds[s]: megatron_layers._hybrid_layer(None, config, s) for s in pattern}
        parts = HybridStackSubmodules(**layers, final_norm=block.layer_norm)
        stack = ModuleSpec(HybridStack, submodules=parts)
        return HybridModel(config, stack, 256, 64, pattern, position_embedding_type="rope")
    further = config.mtp_num_layers and specs.get_gpt_mtp_block_spec(config, block, False)
    options = {name: getattr(config, name) for name in GPT_OPTIONS}
    return GPTModel(config, block, mtp_block_spec=further, **options)


def differences_rank(_rank, name):
    from megatron.core.transformer.moe import moe_utils

    torch.manual_seed(0)
    attention.QUERIES = 5
    defined = definition_of(request_of(job(MODELS[name])))
    ours = build_chunk(defined, EXACT, whole_slot(defined)).double()
    tensors = tensors_of(ours)
    for key, each in tensors.items():
        each.data.normal_(float("norm" in key), 0.2)
        each.main_grad = torch.zeros_like(each)
    # megatron-core 0.16 divides the loss of sequences by their number.
    samples = 1 if name == "deepseek" and version("megatron-core") < "0.17" else 3
    inputs, labels = torch.randint(256, (2, samples, 13))
    # If the step before had the same batch, its shares are those that megatron-core takes.
    ours(inputs, None, None, labels=labels).sum().backward()
    counts = {key: each.main_grad.clone() for key, each in tensors.items()}
    for key in filter(lambda key: key.endswith("expert_shares"), tensors):
        follow_counts(Update.EXPERT_SHARES, tensors[key], counts[key], 0.0)
    ours.zero_grad()
    (losses := ours(inputs, None, None, labels=labels)).sum().backward()

    moe_utils.te_general_gemm = None
    theirs = megatrons(defined).double()
    stock.take_weights(theirs, tensors)
    future = torch.ones(1, 1, 13, 13).triu(1).bool()
    (wanted := theirs(inputs, torch.arange(13)[None], future, labels=labels)).sum().backward()
    found = {"losses": relative_difference(losses, wanted)}
    gradients = {key: each.grad for key, each in tensors.items()}
    for key, each in theirs.named_parameters():
        found[key] = relative_difference(stock.counterpart(key, gradients).view_as(each), each.grad)
    for key, router in theirs.named_modules():
        if (bias := getattr(router, "expert_bias", None)) is not None:
            own, taken = (stock.counterpart(f"{key}.expert_bias", of) for of in (tensors, counts))
            follow_counts(Update.EXPERT_BIAS, own, taken, 0.1)
            bias = moe_utils.get_updated_expert_bias(router.local_tokens_per_expert, bias, 0.1)
            found[key] = relative_difference(own, bias)
    return found


@pytest.mark.parametrize("name", MODELS)
def test_losses_gradients_and_expert_bias_are_megatrons(cluster, name):
    if name == "hybrid" and not find_spec("megatron.core.models.hybrid"):
        pytest.skip("this megatron-core has no HybridModel")
    (found,) = cluster.run(differences_rank, 1, name)
    assert {key: error for key, error in found.items() if not error < 1e-4} == {}


def mended_rank(_rank):
    from megatron.core.transformer.multi_latent_attention import MLASelfAttention

    def mended(self, *args, **kwargs):
        stock_init(self, *args, **kwargs)
        latent.sum_shared_keys(self, LATENT["qk_pos_emb_head_dim"], self.tp_group)

    defined = definition_of(request_of(job(FAMILIES["deepseek_v3"])))
    before = measure(defined)
    stock_init, MLASelfAttention.__init__ = MLASelfAttention.__init__, mended
    return before, measure(defined)


def test_shared_keys_are_summed_only_where_megatron_does_not(cluster):
    ((before, after),) = cluster.run(mended_rank, 1)
    assert before.sums_shared_keys and after == replace(before, sums_shared_keys=False)


def mamba_rank(_rank):
    sizes = {"mamba_num_groups": 2, "mamba_num_heads": 4, "mamba_head_dim": 6, "mamba_state_dim": 5}
    return measure(definition_of(request_of(job(model(SIZES, hybrid_layer_pattern="M-", **sizes)))))


def test_mamba_layers_are_measured_without_their_kernels(cluster):
    (found,) = cluster.run(mamba_rank, 1)
    blocks = [spec for spec in found.tensors if spec.parameter.endswith("in_proj.weight")]
    assert [spec.shape for spec in blocks] == [(2, rows, 24) for rows in (12, 12, 5, 5, 2)]
    assert not found.not_run and found.counts.axes == ("mlp_column", "vocab_row", "state_group")
    own = {spec.name.rpartition(".")[2] for spec in found.tensors if spec.own_values}
    assert own >= {"A_log", "D", "dt_bias"}
