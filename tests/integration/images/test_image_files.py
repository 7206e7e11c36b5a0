"""The source files of the container images, checked without building the images."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from everstep import __version__

DEPLOY = Path("deploy")
DOCKERFILES = ("Dockerfile", "Dockerfile.cuda")


@pytest.fixture
def compiler(tmp_path: Path) -> Path:
    """triton-cc where the image has it, with a binding that was made before."""
    made = tmp_path / "lib" / "triton-cc"
    made.mkdir(parents=True)
    (made / "driver.c").write_text("the binding")
    (made / "driver.so").write_text("compiled")
    (tmp_path / "bin").mkdir()
    return Path(shutil.copy(DEPLOY / "triton-cc", tmp_path / "bin"))


def test_triton_gets_its_binding_without_a_compiler(compiler: Path, tmp_path: Path) -> None:
    source, result = tmp_path / "cuda_utils.c", tmp_path / "cuda_utils.so"
    source.write_text("the binding")
    subprocess.run([compiler, source, "-O3", "-shared", "-o", result, "-l:cuda"], check=True)
    assert result.read_text() == "compiled"


def test_anything_else_is_refused_with_the_remedy(compiler: Path, tmp_path: Path) -> None:
    source, result = tmp_path / "other.c", tmp_path / "other.so"
    source.write_text("something else")
    refused = subprocess.run(
        [compiler, source, "-o", result], capture_output=True, text=True, check=False
    )
    assert refused.returncode == 1
    assert f"no C compiler for {source}. Set TORCH_COMPILE_DISABLE=1" in refused.stderr
    assert not result.exists()


@pytest.mark.parametrize("name", DOCKERFILES)
def test_images_carry_the_version_of_the_project(name: str) -> None:
    assert f"\nARG VERSION={__version__}\n" in (DEPLOY / name).read_text()


def test_both_images_have_the_same_pinned_base() -> None:
    bases = {
        re.findall(r"^ARG BASE=(.*@sha256:[0-9a-f]{64})$", (DEPLOY / name).read_text(), re.M)[0]
        for name in DOCKERFILES
    }
    assert len(bases) == 1
