"""The source files of the container image, checked without building it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from everstep import __version__

DEPLOY = Path("deploy")


def wheel(folder: Path, name: str, version: str, needs: str = "") -> Path:
    path, info = folder / f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    fields = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    with zipfile.ZipFile(path, "w") as file:
        file.writestr(f"{info}/METADATA", fields + (needs and f"Requires-Dist: {needs}\n"))
        file.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        file.writestr(f"{info}/RECORD", "")
    return path


@pytest.mark.parametrize(
    ("wanted", "said"),
    [("client>=1", "Would install client-1\n"), ("client>=2", "this script replaces none")],
)
def test_packages_of_the_base_image_are_never_replaced(
    tmp_path: Path, wanted: str, said: str
) -> None:
    shutil.unpack_archive(wheel(tmp_path, "vendors", "1.0a0+nv1"), tmp_path / "base", "zip")
    wheel(tmp_path, "vendors", "2")
    wheel(tmp_path, "client", "1", needs="vendors")
    wheel(tmp_path, "client", "2", needs="vendors>=2")
    (tmp_path / "pyproject.toml").write_text(
        "[project]\ndependencies = ['torch>=99']\n[project.optional-dependencies]\n"
        f"etcd = []\nmetrics = []\nnotify = []\nnvidia = []\nkubernetes = ['{wanted}']\n"
    )
    offline = "--dry-run", "--no-index", "--find-links=.", "--no-build-isolation"
    result = subprocess.run(
        [sys.executable, (DEPLOY / "add_packages.py").absolute(), *offline],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(tmp_path / "base")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert said in result.stdout + result.stderr


def test_the_image_carries_the_version_of_the_project() -> None:
    assert f"\nARG VERSION={__version__}\n" in (DEPLOY / "Dockerfile.cuda").read_text()
