"""The environment variables with which a process, and all that it starts, has emulated GPUs."""

from __future__ import annotations

import os
import shlex
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from unittest.mock import patch

from everstep.trainer.tools.emulator import build, reports
from everstep.trainer.tools.emulator.missing import PIP_INSTALL

GPUS = "EMULATED_GPUS"
MAX_GPUS = 16
STARTUP = Path(__file__).with_name("startup")
ENGINE = Path(sys.prefix, "packages", "engine")
"""Transformer Engine is installed apart. Megatron imports it wherever it finds it, and without its
kernels, that import fails outside the emulator."""
if not (ENGINE.exists() or os.access(sys.prefix, os.W_OK)):
    ENGINE = build.cache() / "engine"
ENGINE_VERSION = "2.21.0"
INSTALL_ENGINE = (
    f"{PIP_INSTALL} --no-deps --target {shlex.quote(str(ENGINE))} "
    f"transformer_engine=={ENGINE_VERSION} einops"
)


class EmulatorReported(AssertionError):
    """The emulator found a race, an early free, a second context or mismatched collectives."""


def variables(gpus: int, first_on_path: Sequence[Path] = (STARTUP,)) -> dict[str, str]:
    """What to add to the environment. The `sitecustomize` on that path installs the emulator."""
    path = [*first_on_path, os.environ.get("PYTHONPATH")]
    return {
        GPUS: str(gpus),
        # A job may change its home directory.
        build.CACHE: str(build.cache()),
        "PYTHONPATH": os.pathsep.join(map(str, filter(None, path))),
        # torch.compile would generate Triton kernels, and torch 2.14 has one for outer products.
        "TORCHDYNAMO_DISABLE": "1",
        "TORCH_DISABLE_NATIVE_JIT": "1",
        # There are more ranks than cores, and sums depend on the number of threads.
        "OMP_NUM_THREADS": "1",
    }


def all_visible(gpus: int) -> dict[str, str]:
    """What replaces the user's CUDA_VISIBLE_DEVICES, which would hide emulated GPUs too."""
    return {"CUDA_VISIBLE_DEVICES": ",".join(map(str, range(gpus)))}


def emulated_gpus(gpus: int) -> AbstractContextManager[None]:
    """Build the emulator, and apply the variables of so many GPUs. Raises CannotEmulate."""
    build.built_library()
    return applied(variables(gpus) | all_visible(gpus))


@contextmanager
def applied(added: dict[str, str]) -> Iterator[None]:
    """Processes that are started within it get these `variables`.

    It raises EmulatorReported at its end if the emulator reported anything, also in the place of
    another error, which a race may have caused.
    """
    with tempfile.TemporaryDirectory(prefix="emulator-") as folder:
        file = Path(folder, "reports.jsonl")
        try:
            with patch.dict(os.environ, added | {reports.VARIABLE: str(file)}):
                yield
        finally:
            if found := reports.read_reports(file):
                raise EmulatorReported("\n".join(["The GPU emulator reports:", *map(str, found)]))
