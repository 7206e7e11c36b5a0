"""Stock Megatron-LM starts from `checkpoint export hf:DIR`, and has the logits of transformers."""

import json
from functools import partial
from pathlib import Path

import pytest
import torch

from everstep.trainer.tools.weights.commands import export
from everstep.trainer.tools.weights.megatron_flags import FLAGS
from tests import chat
from tests.add_ons import add_on
from tests.e2e.weights.small_models import small_config
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS
from tests.gpu.stock_megatron.oracle import run_stock
from tests.safetensors_files import weights_in

HERE = Path(__file__).parent
IDS, LENGTH = 260, 16
RUN = f"""--mock-data --seq-length {LENGTH} --micro-batch-size 2 --global-batch-size 4
--train-iters 1 --lr 0 --moe-router-bias-update-rate 0 --eval-iters 0 --eval-interval 9
--log-interval 1 --num-workers 0 --no-one-logger --no-gradient-accumulation-fusion
--save saved --load saved --save-interval 1 --no-save-optim"""
"""Nothing here describes the model, its tokenizer or where its weights are."""
TP2 = "--tensor-model-parallel-size 2 --sequence-parallel"
LLAMA_3_2 = {
    "tie_word_embeddings": True,
    "rms_norm_eps": 1e-2,
    "rope_theta": 50_000.0,
    "max_position_embeddings": 131072,
    "rope_scaling": small_config("llama")["rope_scaling"]
    | {"factor": 32.0, "original_max_position_embeddings": 8192},
}
LINEAR = {"rope_scaling": {"rope_type": "linear", "factor": 4.0}}
FOUR_EXPERTS = {"num_experts_per_tok": 4}
LATENT = {"qk_nope_head_dim": 8, "v_head_dim": 16}
OTHERS = [
    ("llama", LINEAR | {"attention_bias": True, "mlp_bias": True}, LOCAL_LAYERS, 1),
    ("llama4_text", {"use_qk_norm": False}, "", 1),
    ("mistral", {}, "", 1),
    ("mixtral", {}, "--moe-grouped-gemm --expert-model-parallel-size 2", 2),
    ("mixtral", {"sliding_window": 5}, LOCAL_LAYERS, 1),
    ("qwen2", {}, "--pipeline-model-parallel-size 2", 2),
    ("qwen2_moe", {"mlp_only_layers": [0]}, TP2, 2),
    ("qwen3", {}, TP2, 2),
    ("qwen3_moe", {}, "", 1),
    ("deepseek_v2", LATENT | {"q_lora_rank": 10, "topk_method": "greedy"}, "", 1),
    ("deepseek_v3", LATENT | FOUR_EXPERTS | {"num_nextn_predict_layers": 1}, "--no-rope-fusion", 1),
    ("deepseek_v3", LATENT | FOUR_EXPERTS | {"rope_scaling": None}, "", 1),
    ("glm4_moe", {"n_group": 1, "topk_group": 1}, "", 1),
    ("gpt_oss", {}, "--moe-grouped-gemm", 1),
    ("smollm3", {}, "", 1),
]

run = partial(run_stock, transformer_engine=True, checkout=add_on("optional"))


@pytest.mark.parametrize(
    ("family", "arguments", "flags", "ranks"),
    [
        pytest.param("llama", LLAMA_3_2, TP2, 2, id="llama_3_2"),
        *(pytest.param(*case, id=case[0], marks=pytest.mark.chaos) for case in OTHERS),
    ],
)
def test_megatron_has_the_logits_of_transformers_and_saves_the_same_weights(
    tmp_path, monkeypatch, family, arguments, flags, ranks
):
    monkeypatch.syspath_prepend(add_on("optional"))
    hf, start, back = (tmp_path / name for name in ("hf", "start", "back"))
    arguments = small_config(family) | {"model_type": family, "vocab_size": IDS} | arguments
    (tmp_path / "arguments.json").write_text(json.dumps(arguments))
    ids = torch.randint(IDS, (2, LENGTH + 1), generator=torch.Generator().manual_seed(0))
    torch.save(ids, tmp_path / "tokens.pt")
    run(tmp_path / "transformers", script=HERE / "random_hf_model.py")
    chat.write_tokenizer(hf)

    export(f"hf:{hf}", start, "torch_dist", None, None)
    flags = (start / FLAGS).read_text(), RUN, flags
    stock = run(tmp_path / "stock", *flags, ranks=ranks, script=HERE / "pretrain_on_tokens.py")
    ours, theirs = (torch.load(each / "logits.pt") for each in (stock.folder, tmp_path))
    print(f"{family}: the logits differ by {(ours - theirs).abs().max():.1e}")
    torch.testing.assert_close(ours, theirs, atol=1e-4, rtol=0)
    expected = float(torch.nn.functional.cross_entropy(theirs.mT, ids[:, 1:]))
    assert stock.losses == pytest.approx([expected], abs=1e-5, rel=0)

    export(tmp_path / "stock/saved", back, "hf", None, None)
    torch.testing.assert_close(weights_in(back), weights_in(hf), rtol=0, atol=0)
    before, after = (json.loads((each / "config.json").read_text()) for each in (hf, back))
    # Llama 4's attention changes beyond this length.
    positions = 8191 if family == "llama4_text" else before["max_position_embeddings"]
    assert (after["model_type"], after["max_position_embeddings"]) == (family, positions)
    tokenizer = json.loads((back / "tokenizer_config.json").read_text())
    assert (tokenizer["chat_template"], tokenizer["eos_token"]) == (chat.TEMPLATE, chat.END)
