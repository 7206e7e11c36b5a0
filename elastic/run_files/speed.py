"""Throughput and MFU, defined once for everything that shows them (docs/monitoring.md).

Per-GPU rates divide by all GPUs of the job's current size, including lost ones. Those are still
paid for, so a failure must lower the rates. Spares do not count.

MFU is flops / (seconds * gpus * peak_flops). The flops cover the forward and backward passes
without recomputation, like Megatron's `num_floating_point_operations`. A step's seconds include
recoveries, so the first step after a failure has a low MFU. The `speed/` curves of TensorBoard and
W&B omit recoveries, and average over --tensorboard-log-interval. Their memory curve omits guests,
which steps.jsonl includes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from everstep.elastic.run_files.time_breakdown import StepLine

TERA = 1e12


class Speed(NamedTuple):
    """The throughput of some steps. Unknown rates are None, and `mfu` is a fraction from 0 to 1."""

    tokens_per_second: float | None = None
    tokens_per_second_per_gpu: float | None = None
    tflops_per_gpu: float | None = None
    mfu: float | None = None


def training_seconds(line: StepLine) -> float:
    """Return a step's seconds without validation and Megatron's saves, as in Megatron's log."""
    return float(line["seconds"] - line.get("valid_seconds", 0.0) - line.get("save_seconds", 0.0))


def speed_of(lines: Sequence[StepLine]) -> Speed:
    """Return the combined throughput of step lines. Older versions wrote only token counts."""
    tokens = seconds = gpu_tokens = gpu_seconds = flops = flop_seconds = used = possible = 0.0
    for line in lines:
        if (took := training_seconds(line)) <= 0:
            continue
        tokens = tokens + line.get("tokens", 0)
        seconds = seconds + took
        if not (gpus := line.get("gpus")):
            continue
        gpu_tokens = gpu_tokens + line["tokens"]
        gpu_seconds = gpu_seconds + took * gpus
        if not (done := line.get("flops")):
            continue
        flops = flops + done
        flop_seconds = flop_seconds + took * gpus
        if peak := line.get("peak_flops"):
            used = used + done
            possible = possible + took * gpus * peak
    ratios = (tokens, seconds), (gpu_tokens, gpu_seconds), (flops / TERA, flop_seconds)
    return Speed(*(part / whole if whole else None for part, whole in (*ratios, (used, possible))))


def speed_scalars(lines: Sequence[StepLine]) -> dict[str, float]:
    """Return the known throughput scalars of step lines, by their TensorBoard and W&B names."""
    speed = speed_of(lines)
    points = {
        "tokens_per_second": speed.tokens_per_second,
        "tokens_per_second_per_gpu": speed.tokens_per_second_per_gpu,
        "tflops_per_gpu": speed.tflops_per_gpu,
        "model_flops_utilization": speed.mfu,
        "peak_memory_bytes": lines[-1].get("peak_memory_bytes"),
    }
    return {f"speed/{name}": value for name, value in points.items() if value is not None}
