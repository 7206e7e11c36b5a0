"""A script's first lines have the same effect as under torchrun, also after a recovery."""

import sys

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.gpu.stock_megatron.oracle import FOCAL
from tests.megatron.support.jobs import kill, run_job

pytestmark = pytest.mark.chaos

FLAGS = SMALL, TUNED, LOCAL_LAYERS
SCRIPT = """
import os, runpy, sys
is_preloaded = "torch" in sys.modules
{first_line}
import megatron.training, torch
if os.environ.get("CUDA_VISIBLE_DEVICES") != "":
    # torch reads this variable when it is imported.
    state = is_preloaded, torch._dynamo.config.verbose
    print(*state, file=open("starts", "a"), flush=True)
runpy.run_path({script!r}, run_name="__main__")
"""


def starts_of(stock, folder, first_line, script):
    """For both starts of a killed job: was torch preloaded, and did it see the variable?"""
    (folder / "train.py").write_text(SCRIPT.format(first_line=first_line, script=str(FOCAL)))
    faults = [kill(2, "backward", heal_at_step=0)]
    job = run_job(folder, *FLAGS, gpus=1, script=script, faults=faults)
    expected = [step.grad_norm for step in stock(*FLAGS, ranks=1).steps.values()]
    assert [step["grad_norm"] for step in job.run.steps] == expected, job.run.output
    assert len(job.entries("plan")) == 2 and not job.run.left_over
    return (folder / "starts").read_text().splitlines()


def test_preloading_has_the_variables_of_a_module_and_ends_when_they_vary(stock, tmp_path):
    line = "os.environ['TORCHDYNAMO_VERBOSE'] = '0' if os.path.exists('starts') else '1'"
    assert starts_of(stock, tmp_path, line, "-m train") == ["True True", "False False"]


def test_a_shell_wrapper_gets_the_ranks_variables_and_keeps_snapshots(stock, tmp_path):
    (wrapper := tmp_path / "bind").write_text('#!/bin/sh\nTORCHDYNAMO_VERBOSE=$WORLD_SIZE "$@"\n')
    wrapper.chmod(0o755)
    command = f"--numa-binding node --no-python ./bind {sys.executable} train.py"
    assert starts_of(stock, tmp_path, "", command) == ["False True"] * 2
