"""The burn-in that a worker runs on its device before it reports that it is ready."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.faults.schema import Fault, SlotTarget
from everstep.elastic.planning.shape.job_shape import preferred_devices
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.burn_in.checks import LONG, QUICK, Thoroughness, check_device
from everstep.trainer.burn_in.findings import BurnInOutcome
from everstep.trainer.burn_in.matmuls import Multiply
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import cluster_devices, job_shape


def find_defect(
    spec: WorkerSpec, config: RunConfig, dtype: torch.dtype, device: torch.device
) -> str:
    """Run the burn-in on this worker's device, and describe the first defect found.

    Returns an empty string if the device passes or the burn-in is off.
    """
    if spec.skips_burn_in:
        return ""
    has_fault = any(_corrupts_matmuls(fault, spec, config) for fault in spec.faults)
    multiply = _wrong_matmul if has_fault else torch.matmul
    return first_defect(device, dtype, config.health.burn_in, multiply, thorough=spec.thorough)


def first_defect(
    device: torch.device,
    dtype: torch.dtype,
    setting: str,
    multiply: Multiply = torch.matmul,
    *,
    thorough: bool = False,
) -> str:
    """Do what `find_defect` does, for this `setting` of `health.burn_in`."""
    if (level := _thoroughness(setting, device, thorough=thorough)) is None:
        return ""
    wrong = (
        f"{finding.check}: {finding.detail}"
        for finding in check_device(device, (dtype,), level, multiply)
        if finding.outcome is BurnInOutcome.WRONG
    )
    defect = next(wrong, "")
    if device.type == "cuda":
        # The job's peak memory metric should reflect training, not the burn-in.
        torch.cuda.reset_peak_memory_stats(device)
    return defect


def accelerator_name(device: torch.device) -> str:
    """Return the UUID of a GPU as NVML reports it, or an empty string for a CPU."""
    if device.type != "cuda":
        return ""
    uuid = str(getattr(torch.cuda.get_device_properties(device), "uuid", ""))
    return f"GPU-{uuid}" if uuid and not uuid.startswith("GPU-") else uuid


def visible_gpus() -> list[str]:
    """Return the UUIDs of the GPUs that torch sees. This opens no CUDA context."""
    return [accelerator_name(torch.device("cuda", it)) for it in range(torch.cuda.device_count())]


def in_training(faults: Iterable[Fault]) -> tuple[Fault, ...]:
    """Return the injected faults that fire during training, and not during the burn-in."""
    return tuple(fault for fault in faults if not fault.fails_burn_in)


def _thoroughness(level: str, device: torch.device, *, thorough: bool) -> Thoroughness | None:
    if level == "off" or (level == "auto" and device.type == "cpu"):
        return None
    return LONG if thorough or level == "long" else QUICK


def _corrupts_matmuls(fault: Fault, spec: WorkerSpec, config: RunConfig) -> bool:
    """Return whether an injected fault corrupts the burn-in matmuls of this worker's device."""
    if not fault.fails_burn_in or not isinstance(fault.target, SlotTarget):
        return False
    target = fault.target
    preferred = preferred_devices(job_shape(config), cluster_devices(config))
    coordinate = Coordinate(target.replica, target.stage, target.slot)
    return preferred[coordinate] == spec.member.device


def _wrong_matmul(left: Tensor, right: Tensor) -> Tensor:
    """Multiply two matrices, and corrupt one element of the result."""
    product = left @ right
    product[-1, 0] += 1.0
    return product
