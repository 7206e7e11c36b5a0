"""Finds the packages and settings that a script's flags need and this machine lacks.

Megatron itself would notice that they are missing only after its ranks have started.
"""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec

BLACKWELL = 10
"""The major compute capability of Blackwell GPUs."""


def missing_here(args: Namespace) -> str:
    """Describe a package or setting that Megatron's flags need and this machine lacks.

    Returns "" if nothing is missing. The check assumes Megatron's standard layers. A script may use
    other layers, so the result is never a reason to reject a job.
    """
    return next(_missing(args), "")


def _missing(args: Namespace) -> Iterator[str]:
    has_engine = find_spec("transformer_engine") is not None
    if args.transformer_impl != "local" and not has_engine:
        yield f"--transformer-impl {args.transformer_impl} needs Transformer Engine"
    if args.apply_rope_fusion and not has_engine:
        yield "Megatron needs Transformer Engine or --no-rope-fusion"
    if args.gradient_accumulation_fusion and not find_spec("fused_weight_gradient_mlp_cuda"):
        yield "Megatron needs Apex or --no-gradient-accumulation-fusion"
    if args.transformer_impl == "local":
        yield from _missing_for_local_layers(args)
    is_divided = args.tensor_model_parallel_size * args.context_parallel_size > 1
    is_set = os.environ.get("CUDA_DEVICE_MAX_CONNECTIONS") == "1"
    is_exempt = args.use_torch_fsdp2 or args.use_megatron_fsdp
    is_exempt = is_exempt or args.overlap_moe_expert_parallel_comm
    if is_divided and not (is_set or is_exempt) and _has_gpu_before_blackwell():
        yield "Megatron needs CUDA_DEVICE_MAX_CONNECTIONS=1 on these GPUs"


def _missing_for_local_layers(args: Namespace) -> Iterator[str]:
    is_half = args.fp16 or args.bf16
    if is_half and args.masked_softmax_fusion and not find_spec("scaled_masked_softmax_cuda"):
        yield "Megatron's local layers need Apex or --no-masked-softmax-fusion"
    if args.normalization == "RMSNorm" or not find_spec("apex"):
        if not args.no_persist_layer_norm:
            yield "torch's norms in Megatron's local layers need --no-persist-layer-norm"
        if args.sequence_parallel:
            yield "torch's norms in Megatron's local layers do not take --sequence-parallel"


def _has_gpu_before_blackwell() -> bool:
    """Return whether GPU 0 predates Blackwell. This uses NVML, as CUDA sees no GPU here."""
    with suppress(ImportError):
        import pynvml

        with suppress(pynvml.NVMLError):
            pynvml.nvmlInit()
            gpu = pynvml.nvmlDeviceGetHandleByIndex(0)
            return bool(pynvml.nvmlDeviceGetCudaComputeCapability(gpu)[0] < BLACKWELL)
    return False
