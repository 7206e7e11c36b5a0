"""What the scripts of the demo and of the GPU check need beyond everstep's own dependencies."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from typing import NamedTuple

from everstep.trainer.config.versions import installed_version, is_older


class Missing(NamedTuple):
    """Something that this machine lacks, and a sentence on how to get it."""

    what: str
    remedy: str


def missing_packages(oldest_megatron: str) -> list[Missing]:
    """Return what a script lacks that imports megatron.training of that version or a later one."""
    missing = []
    found = installed_version("megatron-core")
    if not found or is_older("megatron-core", oldest_megatron):
        what = f"megatron-core {oldest_megatron} or newer (found: {found or 'none'})"
        # Upgrading in place could replace a team's fork, and finds nothing for Python 3.11.
        python = " with Python 3.12 or later" if sys.version_info < (3, 12) else ""
        missing.append(Missing(what, f"Install everstep into a new environment{python}."))
    if not find_spec("triton"):
        missing.append(
            Missing("triton, which Megatron imports", "Run `python -m pip install triton`.")
        )
    return missing
