"""The environment variables with which a process, and all that it starts, has emulated GPUs."""

import os
import tempfile
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

from tests.add_ons import add_on, how_to_install
from tests.emulator import reports
from tests.emulator.build import CannotEmulate
from tests.emulator.install import has_stubs

GPUS = "EMULATED_GPUS"
TRANSFORMER_ENGINE = "EMULATED_TRANSFORMER_ENGINE"
MOST_GPUS = 16
STARTUP = Path(__file__).with_name("startup")
ENGINE = add_on("engine")
"""Transformer Engine is installed apart, since megatron-core uses it wherever it finds it."""


class EmulatorReported(AssertionError):
    """The emulator found a race, an early free, a second context or mismatched collectives."""


def level():
    """The module that provides GPUs: the emulator, except under `python -m tests.stub_gpus`."""
    return import_module("tests.stub_gpus.level" if has_stubs() else "tests.emulator.level")


def variables(gpus, *, transformer_engine=False):
    """What to add to the environment. Raises CannotEmulate if this machine lacks something."""
    own = level().variables()
    if transformer_engine and not (ENGINE / "transformer_engine").exists():
        raise CannotEmulate(f"Transformer Engine is not in {ENGINE}. {how_to_install('engine')}")
    path = [STARTUP, *[ENGINE] * transformer_engine, os.environ.get("PYTHONPATH")]
    return own | {
        GPUS: str(gpus),
        TRANSFORMER_ENGINE: "1" if transformer_engine else "",
        "PYTHONPATH": os.pathsep.join(map(str, filter(None, path))),
        # torch.compile would generate Triton kernels, and torch 2.14 has one for outer products.
        "TORCHDYNAMO_DISABLE": "1",
        "TORCH_DISABLE_NATIVE_JIT": "1",
        # There are more ranks than cores, and sums depend on the number of threads.
        "OMP_NUM_THREADS": "1",
    }


@contextmanager
def emulated_gpus(gpus, *, transformer_engine=False):
    """Processes that are started within it have so many GPUs.

    It raises EmulatorReported at its end if the emulator reported anything, also in the place of
    another error, which a race may have caused.
    """
    with tempfile.TemporaryDirectory(prefix="emulator-") as folder:
        file = Path(folder, "reports.jsonl")
        added = variables(gpus, transformer_engine=transformer_engine)
        try:
            with patch.dict(os.environ, added | {reports.VARIABLE: str(file)}):
                yield
        finally:
            if found := reports.read_reports(file):
                raise EmulatorReported("\n".join(["The GPU emulator reports:", *map(str, found)]))
