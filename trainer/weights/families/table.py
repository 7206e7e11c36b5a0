"""The Hugging Face model families that everstep imports and exports, by their `model_type`.

To add a family, add a `Family` with a function from the keys of config.json to fields, its
inverse, and the names of unusual modules. Then add a small configuration to
tests/e2e/weights/small_models.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from everstep.trainer.weights.families import deepseek, gemma, glm, gpt_oss, llama, qwen
from everstep.trainer.weights.families.family import Family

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
