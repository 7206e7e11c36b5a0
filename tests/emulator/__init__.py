"""What only tests need of emulated GPUs, on top of trainer/tools/emulator. See README.md."""

import os
import runpy
from pathlib import Path

ROOT = Path(__file__).parents[2]

# The emulator is this checkout's, even if the everstep on the path is an earlier release.
runpy.run_path(str(ROOT / "src/everstep/trainer/tools/emulator/startup/sitecustomize.py"))[
    "load_emulator"
]()
os.environ.setdefault("EMULATOR_CACHE", str(ROOT / "build/emulator"))
