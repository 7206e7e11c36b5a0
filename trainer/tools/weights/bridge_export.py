"""Exports a checkpoint to Hugging Face format with Megatron Bridge, as a model or PEFT adapters."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final
from unittest.mock import patch

import torch
from safetensors.torch import load_file, save_file

from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.workarounds import WORKAROUNDS
from everstep.trainer.hooks.wrapping import Call, around

LORA: Final = ("megatron.bridge.peft.lora.LoRA", "megatron.bridge.peft.lora.VLMLoRA")
DORA: Final = "megatron.bridge.peft.dora.DoRA"
KINDS: Final = (*LORA, "megatron.bridge.peft.canonical_lora.CanonicalLoRA", DORA)
WEIGHTS: Final = "adapter_model.safetensors"


def write_model(checkpoint: Path, base: str, out: Path) -> None:
    """Export the model in an iteration's checkpoint directory.

    The Hugging Face model `base` provides the architecture and the tokenizer, and the checkpoint
    provides the sizes.
    """
    from megatron.bridge import AutoBridge

    hooks.install(WORKAROUNDS)
    AutoBridge.from_auto_config(str(checkpoint), base).export_ckpt(checkpoint, out, strict=True)


def write_adapters(checkpoint: Path, kind: str, base: str, out: Path) -> None:
    """Export the adapters in an iteration's checkpoint directory.

    `kind` is one of `KINDS`. `base` is the Hugging Face model on which the adapters were trained.
    """
    from megatron.bridge import AutoBridge
    from megatron.bridge.peft import lora

    hooks.install(WORKAROUNDS)
    exporter = AutoBridge.from_hf_pretrained(base)
    around(exporter, "get_model_config", _without_apex)
    around(exporter, "to_megatron_provider", _without_apex)
    with ExitStack() as patches:
        if kind not in LORA:
            # Bridge assumes that the adapters of every checkpoint are of its class LoRA.
            patches.enter_context(patch.object(lora, "LoRA", resolve_name(kind)))
        if kind == DORA:
            around(exporter, "save_hf_adapter", lambda call: _with_magnitudes(exporter, call))
        exporter.export_adapter_ckpt(checkpoint, out, show_progress=False)


def _without_apex(call: Call) -> Any:
    """Turn off the Apex kernel that Bridge's model requires but an export never runs."""
    config = call()
    getattr(config, "transformer", config).gradient_accumulation_fusion = False
    return config


@torch.no_grad()
def _with_magnitudes(exporter: Any, call: Call) -> None:
    """Add DoRA's magnitude vectors, which Bridge omits, to the exported adapters.

    A magnitude vector has one value per row of the matrix B. A second export with the magnitudes in
    place of B therefore splits and names them as peft expects.
    """
    call()
    model = call.arguments["model"]
    file = Path(call.arguments["path"], WEIGHTS)
    for module in (submodule for chunk in model for submodule in chunk.modules()):
        if hasattr(module, "weight_magnitude"):
            module.linear_out.weight.copy_(module.weight_magnitude[:, None])
    tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
    call()
    for name, tensor in load_file(file).items():
        if name.endswith("lora_B.weight"):
            tensors[name.replace("lora_B.weight", "lora_magnitude_vector")] = tensor[:, 0].clone()
    file.unlink()
    save_file(tensors, file)
