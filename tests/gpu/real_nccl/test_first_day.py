"""What a user runs first, with default settings. The stubs only make the burn-in smaller."""

import json
import os
import subprocess
import sys

import pytest

from everstep.trainer.tools.selftest.gpu_check import launchers
from tests.emulator.environment import emulated_gpus


def run_module(folder, *words, gpus=4):
    with emulated_gpus(gpus):
        environment = os.environ | {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}
        subprocess.run([sys.executable, "-m", *words], cwd=folder, env=environment, check=True)


@pytest.mark.chaos
def test_verify_passes_every_recovery(tmp_path):
    flags = (
        "--tensor-model-parallel-size 2 --global-batch-size 4",
        "--hidden-dropout 0 --attention-dropout 0",
        "--train-iters 1000 --save saved --load saved --save-interval 100",
    )
    script = launchers.script_line(4, tmp_path / "records", launchers.TINY, *flags)
    run_module(tmp_path, "everstep", "verify", "--run-dir=verify", *script)
    rows = json.loads((tmp_path / "verify/verify.json").read_text())["rows"]
    assert [row["result"] for row in rows] == [*["same_bits"] * 4, "close", "close"]


@pytest.mark.chaos
def test_the_gpu_check_passes(tmp_path):
    run_module(tmp_path, "everstep", "gpu-check")


@pytest.mark.chaos
def test_a_spare_warms_up_and_joins(tmp_path):
    run_module(tmp_path, "everstep", "gpu-check", "--only=warm spare")
    (journal,) = tmp_path.glob("runs/*/*/in-place-spare/run/journal.jsonl")
    entries = map(json.loads, journal.read_text().splitlines())
    assert [it["warm_spares"] for it in entries if it["event"] == "ranks_kept"] == [1]
