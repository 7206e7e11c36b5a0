"""A mock of the NVIDIA driver's NVML library, for tests and benchmarks on hosts without a GPU.

The real nvidia-ml-py package calls the mock, so that package's code runs too. The library is
compiled from nvml.c, which also documents the keys.
"""

from __future__ import annotations

import subprocess
from collections.abc import Mapping
from pathlib import Path

LIBRARY = "libnvidia-ml.so.1"
VARIABLE = "FAKE_NVML"
"""The environment variable that names the file with the mock's answers."""
COMPILER = "cc"
FLAGS = ("-std=gnu11", "-Wall", "-Wextra", "-Werror", "-O1", "-shared", "-fPIC")
SOURCE = Path(__file__).with_name("nvml.c")

XID_EVENT, ECC_EVENT, ACTION_EVENT = 0x8, 0x2, 0x8000
RECOVERY_ACTION, LINK_STATE, LINK_CRC, ECC_ERRORS, REMAP_FAILURE = 230, 165, 163, 4, 145


def build(folder: Path) -> Path:
    """Compile the library into `folder`, which can then be put on LD_LIBRARY_PATH."""
    library = folder / LIBRARY
    subprocess.run([COMPILER, *FLAGS, "-o", library, SOURCE], check=True)
    return library


class FakeDriver:
    """The mock's answers, as keys and values in the file `script`."""

    def __init__(self, script: Path, values: Mapping[str, object]) -> None:
        self.script = script
        self.values = dict(values)
        self.write({})

    def write(self, changes: Mapping[str, object]) -> None:
        """Change some values. None removes a value."""
        self.values |= changes
        lines = (f"{key} {value}\n" for key, value in self.values.items() if value is not None)
        new = self.script.with_suffix(".new")
        new.write_text("".join(lines))
        new.replace(self.script)
