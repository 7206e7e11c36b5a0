"""Finds the CUDA build of torch and NVIDIA's packages on the path, without importing them."""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

from everstep.trainer.tools.emulator.build import CannotEmulate, installed_torch

REMEDY = (
    "Run `make .venv/packages/cuda-torch-VERSION` with a version of tests/stub_gpus/README.md, "
    "and put that directory on PYTHONPATH."
)


@dataclass(frozen=True)
class Wheels:
    """The files that the stubs are built from."""

    torch: Path
    version: str
    runtime: Path
    nccl: Path
    nccl_header: Path
    driver_header: Path
    compiler_headers: Path
    nvml_bindings: Path

    @property
    def include_flags(self):
        headers = self.nccl_header, self.driver_header, self.compiler_headers
        return [f"-isystem{each.parent}" for each in headers]

    @property
    def nccl_version(self):
        numbers = re.findall(r"#define NCCL_(?:MAJOR|MINOR) (\d+)", self.nccl_header.read_text())
        return ".".join(numbers)


def find_wheels():
    """Raises CannotEmulate if a package is missing."""
    torch, build = installed_torch()
    if not build.get("cuda"):
        raise CannotEmulate(f"Stub GPUs need a CUDA build of torch, unlike {torch}. {REMEDY}")

    def find(pattern):
        for folder in torch.parent, *map(Path, sys.path):
            if found := sorted(folder.glob(pattern)):
                return found[0]
        raise CannotEmulate(f"Stub GPUs need {pattern}, which is not installed. {REMEDY}")

    return Wheels(
        torch=torch,
        version=build["__version__"],
        runtime=find("nvidia/*/lib/libcudart.so.*"),
        nccl=find("nvidia/nccl/lib/libnccl.so.2"),
        nccl_header=find("nvidia/nccl/include/nccl.h"),
        driver_header=find("nvidia/*/include/cuda.h"),
        compiler_headers=find("nvidia/*/include/crt"),
        nvml_bindings=find("pynvml.py"),
    )
