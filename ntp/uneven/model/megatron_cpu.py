"""Makes megatron-core run on CPUs.

megatron-core uses a few ``torch.cuda`` functions and global registries while it builds and runs a
model, even with CPU initialization. ``prepare`` replaces them once per process, and may be called
any number of times. On a machine with GPUs it leaves ``torch.cuda`` alone.

megatron-core also checks that torch.distributed is initialized before it uses a group that it was
given. The default group therefore has size one. Every group that matters is passed explicitly, and
code that uses the default group cannot block on a peer.
"""

from __future__ import annotations

import warnings
from typing import Any

import torch
import torch.distributed as dist

from everstep.ntp.common.without_triton import tolerate_missing_triton


def prepare() -> None:
    """Prepare this process to build megatron-core models on its device. Idempotent."""
    tolerate_missing_triton()
    with warnings.catch_warnings():
        # megatron-core warns at import that Transformer Engine and Apex are absent; on a CPU they
        # always are.
        warnings.simplefilter("ignore")
        from megatron.core import parallel_state
        from megatron.core.models.common.embeddings import (
            rotary_pos_embedding,
            yarn_rotary_pos_embedding,
        )
        from megatron.core.pipeline_parallel import schedules
        from megatron.core.tensor_parallel import random

    # torch 2.13 renamed the reduce-scatter that sequence parallelism calls in every layer.
    warnings.filterwarnings("ignore", message=".*reduce_scatter_single.*", category=FutureWarning)
    warnings.filterwarnings("ignore", message=".*all_gather_single.*", category=FutureWarning)
    # megatron-core 0.16 warns of its own default for cuda_graph_scope.
    warnings.filterwarnings("ignore", message="full scope is deprecated", category=UserWarning)
    # Newer versions call it gdn, which 0.16 does not know.
    warnings.filterwarnings("ignore", message=".*'gated_delta_net' is deprecated")
    if not torch.cuda.is_available():
        torch.cuda.current_device = _cpu_device  # type: ignore[assignment]
        torch.cuda.is_current_stream_capturing = bool
        schedules.torch = rotary_pos_embedding.torch = yarn_rotary_pos_embedding.torch = (
            _TorchWithoutCuda()
        )
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    if parallel_state._GLOBAL_MEMORY_BUFFER is None:
        parallel_state._set_global_memory_buffer()
    # megatron-core reads these when it makes layer specs, which must cover the whole model.
    parallel_state.set_pipeline_model_parallel_rank(0)
    parallel_state.set_pipeline_model_parallel_world_size(1)
    # No layer draws from the RNG tracker (`ntp.uneven.model.dropout`). The inference tracker's
    # fork() is free, whereas the training tracker switches generator states twice per layer.
    random.initialize_rng_tracker(inference_rng_tracker=True)


class _TorchWithoutCuda:
    """A stand-in for the torch module that redirects megatron-core's GPU tensors to the CPU.

    The pipeline schedules count tokens in a GPU tensor. From 0.21 on, the rotary embeddings also
    ask for a GPU.
    """

    def __getattr__(self, name: str) -> Any:
        return getattr(torch, name)

    def zeros(self, *size: Any, **options: Any) -> torch.Tensor:
        """Call torch.zeros on the CPU."""
        return torch.zeros(*size, **{**options, "device": "cpu"})

    def device(self, *_: Any) -> torch.device:
        """Return the CPU, whichever device is requested."""
        return _cpu_device()


def _cpu_device() -> torch.device:
    return torch.device("cpu")
