"""The Hugging Face model families that everstep imports and exports, by their `model_type`.

To add a family, add a `Family` with a function from the keys of config.json to fields, its
inverse, and the names of unusual modules. Then add a small configuration to
tests/e2e/weights/small_models.py.

An export gets the first family that computes the trained model, and `llama` is tried first. Its
`max_position_embeddings` is the job's --max-position-embeddings. The families have these limits:

- For `llama` and `smollm3`, `attention_bias` must equal `mlp_bias`. Mixtral's `router_jitter_noise`
  and the `use_sliding_window` of Qwen's MoEs are refused.
- Rotary scaling may be `linear`, `llama3` or `yarn`. Latent attention supports only `yarn`, which
  GLM cannot use, because it rotates only part of each head.
- Megatron-LM has no flags for Gemma's gated GELU and scaled embedding, nor for Gemma 2's softmax
  scale, soft caps and norms after attention and the MLP.
- Nor has it flags for Llama 4's `use_qk_norm`, which applies only in the layers with RoPE, or for
  DeepSeek without `q_lora_rank`, which has a norm of the latent keys and values but none of the
  queries.
- DeepSeek and GLM rank groups of experts by their best score (V2) or their best two. Flags can say
  that only if the count is `num_experts_per_tok // topk_group`.
- In latent attention, transformers always normalizes with an epsilon of 1e-6, and megatron-core
  with `rms_norm_eps`.
- transformers 4.57 omits the softmax factor of `mscale_all_dim` for `deepseek_v2` with YaRN, and
  takes 7 for gpt-oss's `swiglu_limit`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from everstep.trainer.tools.weights.families import deepseek, gemma, glm, gpt_oss, llama, qwen
from everstep.trainer.tools.weights.families.family import Family

FAMILIES: Final[Mapping[str, Family]] = {
    "deepseek_v2": deepseek.DEEPSEEK_V2,
    "deepseek_v3": deepseek.DEEPSEEK_V3,
    "gemma": gemma.GEMMA,
    "gemma2": gemma.GEMMA2,
    "glm4_moe": glm.GLM4_MOE,
    "gpt_oss": gpt_oss.GPT_OSS,
    "kimi_k2": deepseek.KIMI_K2,
    "llama": llama.LLAMA,
    "llama4_text": llama.LLAMA4,
    "mimo": qwen.MIMO,
    "mistral": llama.MISTRAL,
    "mixtral": llama.MIXTRAL,
    "qwen2": qwen.QWEN2,
    "qwen2_moe": qwen.QWEN2_MOE,
    "qwen3": qwen.QWEN3,
    "qwen3_moe": qwen.QWEN3_MOE,
    "qwen3_vl_moe_text": qwen.QWEN3_VL_MOE,
    "qwen3_vl_text": qwen.QWEN3_VL,
    "smollm3": llama.SMOLLM3,
}
