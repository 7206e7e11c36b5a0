"""`make setup` with a fake interpreter that only records its calls, and the runner of suites."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests import suites

ROOT = Path(__file__).parents[2]
CPU_INDEX = "--index-url https://download.pytorch.org/whl/cpu"
FOR_A_TEST = "nvidia-resiliency-ext"
RUNTIME = "-m pip install -qq --no-compile -c constraints.txt -e ."
WITH_NVML = f"{RUNTIME}[nvidia]"
FOR_TESTS = f"{RUNTIME}[test]"
EVERYTHING = f"{RUNTIME}[dev]"

# Makes an environment whose python is this script again, and fails where a test wants it to.
INTERPRETER = """#!/bin/sh
case "$*" in
    *sys.version_info\\[*) echo 3.12 ;;
    "-m venv --clear "*) mkdir -p "$4/bin" && cp "$0" "$4/bin/python" && touch "$4/bin/pip" \\
        && chmod +x "$4/bin/pip" ;;
    *--target*) echo "$*" >> calls; mkdir -p .venv/packages/megatron.part/megatron/core ;;
    *"Machine.here()"*) exit 1 ;;
    "-m pip"*) echo "$*" >> calls; case "$*" in *$FAILS*) exit 1 ;; esac ;;
esac
"""


@dataclass(frozen=True, slots=True)
class Checkout:
    """A folder with what `make setup` reads, and a python3 of its own."""

    folder: Path

    def setup(
        self, *variables: str, fails: str = "nothing", target: str = "setup"
    ) -> tuple[str, list[str]]:
        """What make prints, and the calls of pip that it made for everstep itself."""
        calls = self.folder / "calls"
        calls.write_text("")
        path = f"{self.folder}:{os.environ['PATH']}"
        made = subprocess.run(
            ["make", target, *variables],
            cwd=self.folder,
            env={"PATH": path, "FAILS": fails},
            capture_output=True,
            text=True,
            check=False,
        )
        assert made.returncode == (2 if fails == "dev" else 0), made.stderr
        found = calls.read_text().splitlines()
        return made.stdout, [call for call in found if FOR_A_TEST not in call]


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    (tmp_path / "tests/stub_gpus").mkdir(parents=True)
    shutil.copy(ROOT / "tests/stub_gpus/requirements.txt", tmp_path / "tests/stub_gpus")
    (tmp_path / "deploy").mkdir()
    included = "versions.mk", "tests/chaos.mk", "deploy/bundle.mk"
    for name in "Makefile", *included, "pyproject.toml", "constraints.txt":
        shutil.copy(ROOT / name, tmp_path / name)
    for name in ("python3", "python3.12"):
        (tmp_path / name).write_text(INTERPRETER)
        (tmp_path / name).chmod(0o755)
    return Checkout(tmp_path)


def test_a_machine_without_a_driver_gets_torch_without_cuda(checkout: Checkout) -> None:
    printed, (torch, *others) = checkout.setup("DRIVER=")
    assert "torch for cpu; NVIDIA driver: none." in printed
    assert "--no-deps torch" in torch and CPU_INDEX in torch
    assert others == [RUNTIME, FOR_TESTS, EVERYTHING]


def test_the_demo_and_the_tests_install_only_the_extras_they_need(checkout: Checkout) -> None:
    printed, (_, runtime, megatron) = checkout.setup("DRIVER=", target="demo")
    assert runtime == RUNTIME and "megatron-core==" in megatron
    assert "Installing torch" in printed and "pip" not in printed
    assert checkout.setup(target="test-unit")[1] == [FOR_TESTS]
    assert checkout.setup()[1] == [EVERYTHING]
    assert checkout.setup(target="demo")[1] == []


def test_a_machine_with_a_driver_gets_torch_with_cuda(checkout: Checkout) -> None:
    printed, calls = checkout.setup("DRIVER=/dev/nvidiactl")
    assert "torch for cuda; NVIDIA driver: /dev/nvidiactl." in printed
    assert calls == [WITH_NVML, FOR_TESTS, EVERYTHING]


def test_without_pytorchs_index_the_set_up_goes_on(checkout: Checkout) -> None:
    printed, calls = checkout.setup("DRIVER=", fails="index-url")
    assert "Using PyPI's torch instead, with CUDA (2.7 GB)" in printed
    assert calls[1:] == [RUNTIME, FOR_TESTS, EVERYTHING]


def test_only_new_requirements_are_installed_again(checkout: Checkout) -> None:
    checkout.setup("DRIVER=", fails="dev")
    assert checkout.setup("DRIVER=")[1] == [EVERYTHING]
    (checkout.folder / "pyproject.toml").touch()
    # A driver that came later changes nothing in an environment that works.
    assert checkout.setup("DRIVER=/dev/nvidiactl")[1] == []
    (checkout.folder / "constraints.txt").write_text("torch==2.14.1\n")
    assert CPU_INDEX in checkout.setup("DRIVER=/dev/nvidiactl")[1][0]


def test_the_other_torch_takes_the_place_of_the_first(checkout: Checkout) -> None:
    checkout.setup("DRIVER=")
    assert checkout.setup("TORCH=cuda")[1] == [
        "-m pip uninstall --yes torch",
        WITH_NVML,
        FOR_TESTS,
        EVERYTHING,
    ]
    assert checkout.setup()[1] == []


def test_another_python_has_an_environment_of_its_own(checkout: Checkout) -> None:
    assert ".venv/bin/everstep" in checkout.setup()[0]
    printed, calls = checkout.setup("PYTHON=python3.12")
    assert ".venv-3.12/bin/everstep" in printed
    assert EVERYTHING in calls
    assert checkout.setup()[1] == []


def test_a_failed_suite_fails_the_run_and_the_others_still_run(tmp_path: Path) -> None:
    (tmp_path / "Makefile").write_text("bad worse:\n\t@echo $@ output; false\ngood:\n\t@true\n")
    command = [sys.executable, suites.__file__, "bad", "good", "--background", "worse"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert ended.returncode == 1
    assert "bad output" in ended.stdout and "worse output" in ended.stdout
    summary = {line.split()[-1]: line.split()[0] for line in ended.stdout.splitlines()[-3:]}
    assert summary == {"worse": "FAILED", "bad": "FAILED", "good": "ok"}


def test_sigterm_ends_the_running_suite_and_starts_no_other(tmp_path: Path) -> None:
    recipes = "waits:\n\t@sh -c 'echo begun; exec cat'; true\nlater:\n\t@echo later\n"
    (tmp_path / "Makefile").write_text(recipes)
    command = [sys.executable, suites.__file__, "waits", "later"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, text=True, **pipes) as runner:
        assert runner.stdout.readline() == "begun\n"
        runner.terminate()
        # The output ends only once cat, which shares it, has ended too.
        assert "later" not in runner.stdout.read()
    assert runner.returncode == 143


def test_test_files_outside_packages_have_unique_names():
    """Otherwise pytest cannot collect all tests in one run, which CI never tries."""
    paths = (ROOT / "tests").rglob("test_*.py")
    names = Counter(path.name for path in paths if not path.with_name("__init__.py").exists())
    assert [name for name, count in names.items() if count > 1] == []
