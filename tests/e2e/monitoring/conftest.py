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


def program(name: str) -> str:
    """The path of a program; without it, the test is skipped, or fails in CI."""
    path = shutil.which(name)
    if path is not None:
        return path
    missing = f"{name} is not installed; make system-tools installs {PROGRAMS[name]}"
    if os.environ.get("CI"):
        pytest.fail(missing)
    pytest.skip(missing)
