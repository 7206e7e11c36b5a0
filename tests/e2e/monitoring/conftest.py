"""Finds the programs that the monitoring tests need, which come from Debian's packages."""

from __future__ import annotations

import os
import shutil

import pytest

PROGRAMS = {
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "prometheus-alertmanager": "prometheus-alertmanager",
    "amtool": "prometheus-alertmanager",
    "chromium": "chromium",
}
"""By name, the package that has each."""
REQUIRED = "EVERSTEP_NEEDS_OBSERVE_TOOLS"
"""Set in continuous integration, where a missing program is no reason to skip a test."""


def program(name: str) -> str:
    """The path of a program; a test that needs one which is not installed is skipped."""
    path = shutil.which(name)
    if path is not None:
        return path
    missing = f"{name} is not installed; make observe-tools installs {PROGRAMS[name]}"
    if os.environ.get(REQUIRED):
        pytest.fail(missing)
    pytest.skip(missing)
