"""Finds out whether the demo can use this machine's GPUs, or emulate some."""

from __future__ import annotations

from dataclasses import dataclass

from everstep.trainer.tools.emulator.build import has_compiler
from everstep.trainer.tools.selftest.requirements import Missing

GPUS = 4
"""Two replicas at TP2 are the smallest job in which one can continue at a reduced TP degree."""
COMPILER = Missing(
    "a GPU, or a C++ compiler to emulate some",
    "Install g++ (Debian, Ubuntu) or gcc-c++ (Fedora).",
)
CPU_TORCH = Missing(
    "a GPU, or a CPU build of torch to emulate some",
    "In a new environment, install that build from PyTorch's CPU index, then everstep and triton.",
)


@dataclass(frozen=True, slots=True)
class Machine:
    """The number of GPUs that torch finds, and the two things that the GPU emulator needs."""

    gpus: int
    has_cpu_torch: bool
    has_compiler: bool

    @classmethod
    def here(cls) -> Machine:
        """Examine this machine."""
        import torch

        return cls(
            gpus=torch.cuda.device_count(),
            has_cpu_torch=not (torch.version.cuda or torch.version.hip),
            has_compiler=has_compiler(),
        )

    @property
    def missing(self) -> list[Missing]:
        """What keeps the demo from having its GPUs, real, shared or emulated."""
        if self.gpus:
            return []
        missing = []
        if not self.has_compiler:
            missing.append(COMPILER)
        if not self.has_cpu_torch:
            missing.append(CPU_TORCH)
        return missing
