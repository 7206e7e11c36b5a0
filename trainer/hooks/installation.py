"""Finds what a script's flags need and this machine lacks, and makes up for it where it can.

Megatron itself would stop once its ranks have started, and ask for another flag or variable.
"""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from importlib.util import find_spec
from typing import Any, Final

from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.wrapping import Call

BLACKWELL: Final = 10
"""The major compute capability of Blackwell GPUs."""
_CONNECTIONS: Final = "CUDA_DEVICE_MAX_CONNECTIONS"
_WANT_MORE_CONNECTIONS: Final = (
    "use_torch_fsdp2",
    "use_megatron_fsdp",
    "overlap_moe_expert_parallel_comm",
)


def missing_here(args: Namespace) -> str:
    """Describe a missing package that no switch makes up for, or return "".

    The check assumes Megatron's standard layers. A script may use other layers, so the result is
    never a reason to reject a job.
    """
    if args.transformer_impl != "local" and not _has("transformer_engine"):
        return f"--transformer-impl {args.transformer_impl} needs Transformer Engine"
    if _has_torchs_norms(args) and args.sequence_parallel:
        return "torch's norms in Megatron's local layers do not take --sequence-parallel"
    return ""


def missing_variables(args: Namespace, capability: int) -> dict[str, str]:
    """Return the unset variables without which Megatron-LM rejects its flags on such a GPU."""
    is_divided = args.tensor_model_parallel_size * args.context_parallel_size > 1
    is_exempt = capability >= BLACKWELL or any(map(vars(args).get, _WANT_MORE_CONNECTIONS))
    if is_divided and not is_exempt and not os.environ.get(_CONNECTIONS):
        return {_CONNECTIONS: "1"}
    return {}


def switch_off_fusions(settings: Any) -> list[str]:
    """Switch off the fusions that lack kernels, in flags or a model's config, and return notes."""
    notes = []

    def switch(name: str, value: bool, why: str) -> None:
        if bool(getattr(settings, name, value)) != value:
            setattr(settings, name, value)
            flag = "--no-" + name.removeprefix("no_").removeprefix("apply_").replace("_", "-")
            spelled = flag if isinstance(settings, Namespace) else f"model.{name}={value}"
            notes.append(f"{spelled}: Set on this machine, because {why}.")

    if not _has("fused_weight_gradient_mlp_cuda"):
        switch("gradient_accumulation_fusion", False, "Apex's kernel is not installed")
    if not (_has("transformer_engine") or _has("fused_rotary_positional_embedding")):
        switch("apply_rope_fusion", False, "Transformer Engine is not installed")
    has_fused_softmax = _is_local(settings) and (settings.fp16 or settings.bf16)
    if has_fused_softmax and not _has("scaled_masked_softmax_cuda"):
        switch("masked_softmax_fusion", False, "Apex's kernel is not installed")
    if _has_torchs_norms(settings):
        for name, value in ("no_persist_layer_norm", True), ("persist_layer_norm", False):
            switch(name, value, "the local layers use torch's norms")
    return notes


def _validate(call: Call) -> Any:
    # Validation itself switches off the fusions that the model does not use.
    result = call()
    switch_off_fusions(call.arguments["args"])
    return result


MISSING_KERNELS: Final = Feature(
    "switching off fusions without kernels",
    "Megatron names the flags that it needs.",
    permanent={"megatron.training.arguments:validate_args(args)": _validate},
)


def _is_local(settings: Any) -> bool:
    return getattr(settings, "transformer_impl", None) == "local"


def _has_torchs_norms(settings: Any) -> bool:
    return _is_local(settings) and (settings.normalization == "RMSNorm" or not _has("apex"))


def _has(module: str) -> bool:
    # A script may supply its own kernels, as a module without a spec.
    return sys.modules.get(module) is not None or find_spec(module) is not None
