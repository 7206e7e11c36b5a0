"""The programs that compare this loop with stock Megatron work, by real commands."""

import json
import re

import pytest

from everstep.trainer.tools.selftest.gpu_check.records import Records, Recovery
from tests.megatron.support.commands import run


@pytest.mark.parametrize("successor", [1, 2], ids=["in place", "new process"])
def test_a_recovery_lasts_until_the_last_rank_has_done_the_failed_step(successor):
    def process(pid, started, *steps):
        yield {"event": "start", "pid": pid, "at": started}
        for iteration, began, ended in steps:
            yield {"event": "step", "pid": pid, "iteration": iteration, "began": began, "at": ended}

    lines = [
        {"event": "kill", "iteration": 4, "at": 10},
        # A survivor may still end a step after the kill.
        *process(1, 0, (2, 7, 8), (3, 8, 11)),
        *process(successor, 20, (3, 24, 26), (4, 26, 28), (5, 28, 30)),
        *process(3, 21, (3, 25, 27), (4, 27, 30), (5, 30, 31)),
    ]
    assert Records(lines).recovery == Recovery(20, 11, 4, 2, 3, lost_steps=1)


@pytest.mark.chaos
def test_gpu_check_finds_every_flipped_bit(tmp_path):
    output = tmp_path / "gpu-check.json"
    run("everstep", "gpu-check", "--cpu", "--only", "optimizer checksums", "--output", output)
    rows = {row["what"]: row for row in json.loads(output.read_text())["rows"]}
    assert rows["every flipped bit is found"]["figure"] == "48 of 48"


@pytest.mark.chaos
def test_gpu_check_finds_the_bits_of_torchrun(tmp_path):
    output = tmp_path / "gpu-check.json"
    run("everstep", "gpu-check", "--cpu", "--only=bfloat16", "--only=guest", "--output", output)
    rows = {row["what"]: row for row in json.loads(output.read_text())["rows"]}
    for trial in (
        "everstep",
        "kill, new processes",
        "kill, in place",
        "fewer replicas",
        "reduced TP",
    ):
        assert rows[f"{trial}: trains as under torchrun"]["verdict"] == "holds"
    assert rows["peak memory relative to torchrun"]["verdict"] == "holds"
    assert rows["reduced TP: time of one step, ms"]["figure"] > 0
    assert rows["reduced TP: forecast step time, ms"]["figure"] > 0


@pytest.mark.chaos
def test_gpu_check_finds_that_ranks_recover_in_place(tmp_path):
    output = tmp_path / "gpu-check.json"
    run("everstep", "gpu-check", "--cpu", "--only", "in place", "--output", output)
    assert {row["verdict"] for row in json.loads(output.read_text())["rows"]} == {
        "holds",
        "not a measurement",
        "not tried",  # A blocked launch needs real NCCL, and fewer connections need six GPUs.
    }


@pytest.mark.chaos
def test_gpu_check_finds_a_hung_kernel_an_error_of_nccl_and_a_timeout(tmp_path):
    output = tmp_path / "gpu-check.json"
    run("everstep", "gpu-check", "--cpu", "--only", "hangs", "--output", output)
    assert [row["verdict"] for row in json.loads(output.read_text())["rows"]] == ["holds"] * 5


@pytest.mark.chaos
def test_the_host_time_is_measured_with_a_thousand_tensors():
    said = run("benchmarks.host_time")
    assert int(re.search(r"(\d+) tensors", said)[1]) >= 1000
    assert float(re.search(r"training thread +([\d.]+)", said)[1]) > 0
    assert "snapshot-copy" in said
    assert 0 < float(re.search(r"heartbeat in a long step +([\d.]+)", said)[1]) <= 1
