"""Runs in each new interpreter of a job, as does the emulator's file of this name."""

import runpy
from pathlib import Path

runpy.run_path(str(Path(__file__).parents[3] / "emulator/startup/sitecustomize.py"))

from tests.megatron.planted import places  # noqa: E402

places.install()
