"""Chooses between this machine's GPUs, emulated GPUs, and the demo that needs neither."""

from __future__ import annotations

import os
import shlex
import shutil
from dataclasses import dataclass
from enum import Enum, auto

GPUS = 4
"""Two replicas at TP2 are the smallest job in which one can continue at a reduced TP degree."""
INSTEAD = "For now, this is `everstep demo`, which shows everstep's own training loop on CPUs."


class Gpus(Enum):
    """The kind of GPUs that the demo can have."""

    REAL = auto()
    EMULATED = auto()
    NONE = auto()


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

        compiler = shlex.split(os.environ.get("CXX") or "g++")[0]
        return cls(
            gpus=torch.cuda.device_count(),
            has_cpu_torch=not (torch.version.cuda or torch.version.hip),
            has_compiler=shutil.which(compiler) is not None,
        )

    @property
    def needs_cpu_torch(self) -> bool:
        """Whether the demo needs the emulator, which lacks only a CPU build of torch."""
        return self.gpus < GPUS and self.has_compiler and not self.has_cpu_torch


def choose(machine: Machine) -> tuple[Gpus, str]:
    """Return the GPUs to use, and an explanation for the user."""
    if machine.gpus >= GPUS:
        return Gpus.REAL, f"The demo runs on {GPUS} of this machine's {machine.gpus} GPUs."
    too_few = f"torch finds fewer than {GPUS} GPUs"
    if not machine.has_compiler:
        return Gpus.NONE, (
            f"{too_few}, and emulating them needs a C++ compiler. To see Megatron's loop,\n"
            "install g++ (Debian, Ubuntu) or gcc-c++ (Fedora), and run `make demo` again.\n"
            f"{INSTEAD}"
        )
    if not machine.has_cpu_torch:
        return Gpus.NONE, (
            f"{too_few}, and emulating them needs a CPU build of torch. To see Megatron's\n"
            "loop, run `make demo` with access to PyTorch's CPU index, so that it installs one.\n"
            f"{INSTEAD}"
        )
    return Gpus.EMULATED, f"{too_few}, so the demo runs on {GPUS} emulated GPUs."
