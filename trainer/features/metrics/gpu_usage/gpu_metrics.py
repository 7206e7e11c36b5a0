"""The GPU values in a step's metrics: GPU count, peak FLOP/s and memory."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import torch

from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.speed import TERA
from everstep.trainer.config.run import RunConfig

PEAK_TFLOPS: Final = {
    "GB300": (2450, 4900, 14700),
    "GB200": (2450, 4900, 9800),
    "B300": (2250, 4500, 13500),
    "B200": (2250, 4500, 9000),
    "H200": (989, 1979, 0),
    "H100 PCIe": (756, 1513, 0),
    "H100": (989, 1979, 0),
    "A100": (312, 0, 0),
    "L40S": (362, 733, 0),
}
"""Dense peak TFLOP/s in 16 bits, FP8 and FP4, by words in the GPU's name. The first match counts.

Blackwell and H100 are from "Peak Theoretical Throughput" in the README of NVIDIA's
dgxc-benchmarking. The others are from the TFLOPS table in Stas Bekman's ml-engineering."""
_COLUMNS: Final = {"bfloat16": 0, "float16": 0, "fp8": 1, "fp4": 2}
"""The column of each precision. float32 has none, because its peak depends on the use of TF32."""
_OTHER_PEAKS: Final = frozenset({"NVL", "MIG"})
"""Words that mark variants and slices of a GPU that are slower than the table says."""
_NOTABLE_GROWTH: Final = 1.005
"""The growth of the peak that is worth a new reading. With MoE layers, it creeps up for long."""


def gpus_of(config: RunConfig, plan: Plan) -> int:
    """Return the job's GPU count at its current size, including lost GPUs but not spares."""
    parallel = config.parallel
    return parallel.tensor * parallel.pipeline * (plan.full_replicas or parallel.replicas)


def peak_flops(config: RunConfig, device: torch.device, layers: object) -> float | None:
    """Return the peak FLOP/s of `device` in the job's precision, or None if it is unknown.

    `layers` is Megatron's arguments, which say whether FP8 or FP4 is on.
    """
    if config.model.peak_flops:
        return config.model.peak_flops
    narrow = (precision for precision in ("fp4", "fp8") if getattr(layers, precision, None))
    return listed_peak(torch.cuda.get_device_name(device), next(narrow, config.train.dtype))


def listed_peak(name: str, precision: str) -> float | None:
    """Look up the peak FLOP/s of a GPU by its CUDA name, or return None if it is not listed."""
    words = set(re.split(r"[\s-]", name))
    if precision not in _COLUMNS or words & _OTHER_PEAKS:
        return None
    rows = (row for known, row in PEAK_TFLOPS.items() if words.issuperset(known.split()))
    return next((row[_COLUMNS[precision]] * TERA for row in rows), 0) or None


def peak_memory(device: torch.device) -> int | None:
    """Return `torch.cuda.max_memory_allocated`, or None if it is unknown.

    The allocator keeps this statistic on the host, so reading it neither launches a kernel nor
    waits for the GPU.
    """
    try:
        # torch's own function would flatten and sort all statistics, in every step.
        stats = torch.cuda.memory_stats_as_nested_dict(device)
    except RuntimeError:  # A pluggable allocator keeps no statistics.
        return None
    return int(stats["allocated_bytes"]["all"]["peak"])


def unmappings() -> int | None:
    """Return how often torch has given GPU memory back to the driver, or None if that is unknown.

    While the count stays the same, a kernel may read an address even if its tensor has been freed.
    """
    try:
        stats = torch.cuda.memory_stats_as_nested_dict()
    except RuntimeError:  # A pluggable allocator keeps no statistics.
        return None
    # The backend cudaMallocAsync counts neither.
    return int(stats["num_device_free"]) if stats.get("num_device_alloc") else None


def forget_peak_memory() -> None:
    """Start a new peak, since that of an earlier layout would mislead the planner."""
    if torch.cuda.is_initialized():
        with suppress(RuntimeError):  # A pluggable allocator keeps no statistics.
            torch.cuda.reset_peak_memory_stats()


class MemoryGauge:
    """Reads a GPU's memory for the planner, under the plan `generation`.

    Only the driver knows what is in use outside torch's allocator. Asking it waits for no kernel,
    but takes a lock. So the gauge asks when the peak has grown, and after 2, 4, 8, ... steps to
    notice the communicators that NCCL creates late.
    """

    def __init__(self, generation: int) -> None:
        self._generation = generation
        self._steps = self._peak = self._samples = 0

    def after_step(self, device: torch.device, peak: int, samples: int) -> MemoryReading | None:
        """Return a reading if one is due. `peak` is `peak_memory`, or 0 if that is unknown."""
        self._steps += 1
        # The peak may be that of an earlier, larger step.
        self._samples = max(self._samples, samples)
        is_due = peak > _NOTABLE_GROWTH * self._peak or self._steps.bit_count() == 1
        # The first step's activations are gone before the optimizer allocates its state.
        if self._steps == 1 or not peak or not is_due:
            return None
        # The script may reset torch's statistics.
        self._peak = max(self._peak, peak)
        free, total = torch.cuda.mem_get_info(device)
        outside = max(0, total - free - torch.cuda.memory_reserved(device))
        resting = min(self._peak, torch.cuda.memory_allocated(device))
        cached = max(0, torch.cuda.max_memory_reserved(device) - self._peak)
        return MemoryReading(
            self._generation, self._samples, total, outside, resting, self._peak, cached
        )
