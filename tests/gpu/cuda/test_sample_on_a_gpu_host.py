"""`everstep sample` computes on the CPU, even on a host that has a GPU."""

import shutil
from pathlib import Path

import pytest

from tests.emulator.environment import emulated_gpus
from tests.support.forked import run_everstep

pytestmark = pytest.mark.chaos

RUN = Path(__file__).parents[2] / "released" / "3005860" / "runs" / "heads"


def test_sample_continues_a_prompt(tmp_path):
    run, log = shutil.copytree(RUN, tmp_path / "run"), tmp_path / "log"
    with emulated_gpus(1):
        exit_code, _ = run_everstep(["sample", str(run), "Once upon", "--tokens", "2"], log)
    assert exit_code == 0, log.read_text()
    assert "Once upon" in log.read_text()
