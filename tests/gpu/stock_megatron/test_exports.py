"""Stock Megatron-LM loads a `--to torch_dist` export with its flags, and has everstep's loss."""

import json
import os
import zlib
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from everstep.ntp.uneven.model.measure import measure
from everstep.trainer.config.file import load_settings
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.weights.sample import whole_model
from everstep.trainer.weights.torch_dist import FLAGS, Megatron, write_torch_dist
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS
from tests.gpu.stock_megatron.oracle import run_stock

pytestmark = pytest.mark.chaos

IDS, LENGTH = 260, 16
RUN = f"""--mock-data --tokenizer-type NullTokenizer --vocab-size {IDS - 1} --seq-length {LENGTH}
--micro-batch-size 2 --global-batch-size 4 --train-iters 1 --lr 1e-4 --eval-iters 0
--eval-interval 9 --log-interval 1 --num-workers 0 --no-one-logger
--no-gradient-accumulation-fusion"""
"""Nothing here describes the model or concerns checkpoints."""
SIZES = {
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "intermediate_size": 24,
    "vocab_size": IDS,
    "rms_norm_eps": 1e-2,
    "rope_theta": 500.0,
}
SCALED = {"factor": 8.0, "original_max_position_embeddings": 8192}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
MODELS = {
    "llama": {
        "rope_scaling": SCALED
        | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
    },
    "qwen3": {"tie_word_embeddings": True, "head_dim": 16},
    "mixtral": {"num_local_experts": 4, "num_experts_per_tok": 2, "sliding_window": 5},
    "qwen2_moe": EXPERTS | {"shared_expert_intermediate_size": 16, "mlp_only_layers": [0]},
    "deepseek_v3": EXPERTS
    | {
        "num_key_value_heads": 4,
        "num_experts": 8,
        "num_experts_per_tok": 4,
        "n_shared_experts": 1,
        "n_group": 4,
        "topk_group": 2,
        "routed_scaling_factor": 2.5,
        "first_k_dense_replace": 1,
        "q_lora_rank": 16,
        "kv_lora_rank": 12,
        "qk_nope_head_dim": 8,
        "qk_rope_head_dim": 8,
        "v_head_dim": 16,
        "rope_scaling": SCALED | {"rope_type": "yarn", "mscale": 1.0, "mscale_all_dim": 1.0},
    },
    "gpt_oss": EXPERTS | {"sliding_window": 4, "rope_scaling": SCALED | {"rope_type": "yarn"}},
    "smollm3": {"no_rope_layer_interval": 2},
}
MODELS["kimi_k2"] = MODELS["deepseek_v3"] | {"rope_scaling": None}
MODELS["glm4_moe"] = EXPERTS | {
    "n_routed_experts": 4,
    "n_shared_experts": 1,
    "first_k_dense_replace": 1,
    "routed_scaling_factor": 2.5,
    "head_dim": 16,
    "partial_rotary_factor": 0.5,
    "attention_bias": True,
    "use_qk_norm": True,
}
TP2 = "--tensor-model-parallel-size 2 --sequence-parallel"


class Drawn:
    """Weights that are far from Megatron's initial ones, norms and biases too."""

    dtype = torch.float32

    def read(self, spec, dtype):
        draws = torch.Generator().manual_seed(zlib.crc32(spec.name.encode()))
        return (torch.randn(spec.shape, generator=draws) * 0.3 + ("norm" in spec.name)).to(dtype)

    whole = read


def job_of(family, settings):
    named = json.dumps({"model_type": family} | SIZES | MODELS[family])
    job = {
        "model": {"hf": family, "hf_config": named} | settings,
        "train": {"steps": 1, "global_batch_size": 2, "micro_batch_size": 2, "seq_length": LENGTH},
        "parallel": {"tensor": 1, "replicas": 1},
    }
    return load_settings(job, "the job")


@pytest.mark.parametrize(
    ("family", "settings", "flags", "ranks"),
    [
        ("qwen3", {"make_vocab_size_divisible_by": 16}, TP2, 2),
        ("mixtral", {}, "--moe-grouped-gemm --expert-model-parallel-size 2", 2),
        ("deepseek_v3", {}, "--no-rope-fusion", 1),
        ("llama", {}, "--pipeline-model-parallel-size 2", 2),
        ("mixtral", {}, LOCAL_LAYERS, 1),
        ("qwen2_moe", {}, TP2, 2),
        ("gpt_oss", {}, "--moe-grouped-gemm", 1),
        ("smollm3", {}, "", 1),
        ("kimi_k2", {}, "", 1),
        ("glm4_moe", {}, "--moe-grouped-gemm", 1),
    ],
)
def test_stock_megatron_has_the_loss_of_the_exported_model(
    tmp_path, family, settings, flags, ranks
):
    config, source = job_of(family, settings), Drawn()
    ids = torch.randint(IDS, (2, LENGTH + 1), generator=torch.Generator().manual_seed(0))
    torch.save(ids, tmp_path / "tokens.pt")
    (out := tmp_path / "out").mkdir()
    # A model puts its attention backend into the environment, where later jobs would find it.
    with patch.dict(os.environ):
        model = definition_of(request_of(config))
        specs = measure(model).tensors
        logits = whole_model(model, specs, source, torch.float32)(ids[:, :-1], None, None)
        write_torch_dist(source, specs, config, torch.float32, out, lambda: None)
    ours = torch.nn.functional.cross_entropy(logits[..., :IDS].flatten(0, 1), ids[:, 1:].flatten())

    theirs = run_stock(
        tmp_path / "stock",
        *((out / FLAGS).read_text(), RUN, flags, f"--load {out}"),
        ranks=ranks,
        script=Path(__file__).with_name("pretrain_on_tokens.py"),
        transformer_engine=True,
    )
    assert theirs.losses == pytest.approx([float(ours)], abs=1e-5, rel=0)
    again = Megatron(out / "release", IDS)
    assert not list(again.validation_errors(specs))
    for spec in specs:
        assert torch.equal(again.read(spec, torch.float32), source.read(spec, torch.float32))


def test_latent_attention_without_latent_queries_has_no_flags(tmp_path, capsys):
    """This Megatron would give the queries a norm, which DeepSeek-V2-Lite does not have."""
    config = job_of("deepseek_v3", {"megatron": {"q_lora_rank": None}})
    specs = measure(definition_of(request_of(config))).tensors
    norms = [spec.name.split(".")[-2] for spec in specs if "0.self_attention" in spec.name]
    assert [name for name in norms if "norm" in name] == ["kv_layernorm"]
    write_torch_dist(Drawn(), specs, config, torch.float32, tmp_path, lambda: None)
    assert "without q_lora_rank" in capsys.readouterr().err
    assert not (tmp_path / FLAGS).exists()
