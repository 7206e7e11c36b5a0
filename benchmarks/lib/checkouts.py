"""Another commit's files, for the benchmarks that compare this checkout with it."""

from __future__ import annotations

import subprocess
from pathlib import Path

from benchmarks.lib.common import ROOT
from everstep.trainer.tools.selftest.commands import RunError

OURS = "this checkout"


def export(commit: str, folder: Path) -> Path:
    """Write the files of a commit into a new `folder`, and return that."""
    folder.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise RunError(f"git cannot export {commit}: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    return folder
