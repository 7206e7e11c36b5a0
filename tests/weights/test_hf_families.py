"""Each family in small, with transformers as the oracle."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.overrides import TorchFunctionMode

from everstep.ntp.model.measure import measure
from everstep.trainer.config.file import load
from everstep.trainer.model.provider import definition_of
from everstep.trainer.model.request import request_of
from everstep.trainer.weights.hf_export import write_hf
from everstep.trainer.weights.sample import whole_model
from everstep.trainer.weights.sources import HuggingFace
from everstep.trainer.weights.torch_dist import Megatron, write_torch_dist

transformers = pytest.importorskip("transformers")

SIZES = {
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "intermediate_size": 20,
    "vocab_size": 256,
}
SCALED = {"factor": 4.0, "original_max_position_embeddings": 64}
QWEN = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 6}
DEEPSEEK = {
    "num_key_value_heads": 4,
    "n_routed_experts": 8,
    "num_experts_per_tok": 3,
    "moe_intermediate_size": 6,
    "n_group": 4,
    "topk_group": 2,
    "first_k_dense_replace": 1,
    "q_lora_rank": 10,
    "kv_lora_rank": 12,
    "qk_nope_head_dim": 6,
    "qk_rope_head_dim": 8,
    "v_head_dim": 5,
}
FAMILIES = {
    "llama": {
        "rope_scaling": SCALED
        | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
    },
    "llama4_text": {
        "num_local_experts": 4,
        "intermediate_size_mlp": 12,
        "no_rope_layer_interval": 2,
        "interleave_moe_layer_step": 2,
    },
    "mistral": {"sliding_window": 4},
    "mixtral": {},
    "qwen2": {"tie_word_embeddings": True},
    "qwen2_moe": QWEN | {"shared_expert_intermediate_size": 10},
    "qwen3": {},
    "qwen3_moe": QWEN | {"norm_topk_prob": True},
    "deepseek_v2": DEEPSEEK | {"q_lora_rank": None, "topk_method": "group_limited_greedy"},
    "deepseek_v3": DEEPSEEK
    | {
        "num_nextn_predict_layers": 0,
        "rope_scaling": SCALED | {"rope_type": "yarn", "mscale": 1.0, "mscale_all_dim": 1.0},
    },
    "gpt_oss": {"num_local_experts": 6, "sliding_window": 4},
    "gemma": {},
    "gemma2": {"sliding_window": 4},
}


class AllInFloat64(TorchFunctionMode):
    """Norms, rope and softmax ask for float32 even in a model of float64."""

    def __torch_function__(self, function, types, args=(), kwargs=None):
        def wide(each):
            return torch.float64 if each is torch.float32 else each

        function = torch.Tensor.double if function is torch.Tensor.float else function
        return function(*map(wide, args), **{k: wide(v) for k, v in (kwargs or {}).items()})


@pytest.mark.parametrize("reader", ["ours", pytest.param("stock", marks=pytest.mark.chaos)])
@pytest.mark.parametrize("family", FAMILIES)
@torch.compiler.set_stance("force_eager")
def test_logits_and_round_trips(family, reader, tmp_path):
    if (family, reader) == ("gemma2", "stock"):
        pytest.skip("megatron-core's layers have no norms behind attention and MLP")
    torch.manual_seed(0)
    tokens = torch.randint(256, (2, 12))
    with AllInFloat64(), torch.no_grad():
        theirs = transformers.AutoModelForCausalLM.from_config(
            transformers.AutoConfig.for_model(family, **SIZES | FAMILIES[family]),
            dtype=torch.float64,
            attn_implementation="eager",
            experts_implementation="eager",
        )
        for each in theirs.state_dict().values():
            each.normal_(std=0.3)
        # megatron-core keeps the bias of experts in float32, which holds these values.
        for name, each in theirs.state_dict().items():
            if name.endswith("correction_bias"):
                each.copy_(each.half())
        wanted = theirs.eval()(tokens).logits
    theirs.save_pretrained(tmp_path, max_shard_size="100KB")
    (job := tmp_path / "job.yaml").write_text(
        f"model: {{hf: {tmp_path}}}\n"
        "train: {steps: 1, global_batch_size: 2, micro_batch_size: 2, seq_length: 12}\n"
        "parallel: {tensor: 1, replicas: 1}"
    )
    config = load(job)
    model = definition_of(request_of(config))
    specs, source = measure(model).tensors, HuggingFace(str(tmp_path), config.model)
    assert not list(source.misfits(specs))
    with AllInFloat64():
        logits = whole_model(model, specs, source, torch.float64)(tokens, None, None)
    error = float((logits - wanted).abs().max())
    assert error < 1e-9

    saved = SimpleNamespace(whole=source.read, dtype=torch.float64)
    (out := tmp_path / "out").mkdir()
    write_hf(saved, specs, config, torch.float64, out, lambda: None)
    fields = config.model.as_megatron() | config.model.megatron
    write_torch_dist(saved, specs, fields, torch.float64, out, lambda: None)
    folder = out / "release"
    if reader == "stock":
        script, folder = Path(__file__).with_name("stock_megatron.py"), tmp_path / "stock"
        subprocess.run(
            [sys.executable, script, job, out / "release", folder], check=True, timeout=300
        )
    for again in (HuggingFace(str(out), config.model), Megatron(folder, 256)):
        assert not list(again.misfits(specs))
        for spec in specs:
            pair = (each.read(spec, torch.float64) for each in (source, again))
            torch.testing.assert_close(*pair, rtol=0, atol=0)
