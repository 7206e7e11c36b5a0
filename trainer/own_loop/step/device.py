"""Selects a worker process's device, its communication backend and its kernels."""

from __future__ import annotations

import os

import torch

from everstep.health.events import DeviceId
from everstep.trainer.config.run import RunConfig
from everstep.trainer.process.accelerators import accelerator_of


def take_device(device: DeviceId, config: RunConfig) -> tuple[torch.device, str]:
    """Select this process's GPU or CPU, and return it with the communication backend's name."""
    torch.set_num_threads(1)
    sharing = config.cluster.share_gpus
    index = accelerator_of(device, config.cluster, torch.cuda.device_count())
    backend = "staged" if sharing == "gloo" else "gloo" if index is None else "nccl"
    if index is None:
        return torch.device("cpu"), backend
    if sharing == "nccl":
        os.environ["NCCL_MULTI_RANK_GPU_ENABLE"] = "1"
    if config.rerun.mode != "disabled" and not config.rerun.tolerance:
        # Deterministic matmuls need this variable, which cuBLAS reads once, before the first one.
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
        if config.rerun.tolerance == 0:
            os.environ.setdefault("NVTE_ALLOW_NONDETERMINISTIC_ALGO", "0")
            torch.use_deterministic_algorithms(True)
    torch.cuda.set_device(index)
    return torch.device("cuda", index), backend
