"""What a user runs first, with default settings. The stubs only make the burn-in smaller."""

import json
import os
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist

from everstep.ntp.uneven.comm import nccl
from everstep.ntp.uneven.comm.communicator import GroupSettings
from everstep.trainer.selftest.gpu_check import launchers
from tests.emulator.environment import emulated_gpus
from tests.emulator.forking import call
from tests.own_loop.cuda.jobs import STEPS, kill, run_on_gpus
from tests.support.launcher import shape


def run_module(folder, *words):
    with emulated_gpus(4):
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
    (journal,) = tmp_path.glob("runs/*/in-place-spare/run/journal.jsonl")
    entries = map(json.loads, journal.read_text().splitlines())
    assert [it["warm_spares"] for it in entries if it["event"] == "ranks_kept"] == [1]


def test_eversteps_own_loop_survives_a_kill(tmp_path):
    run = run_on_gpus(tmp_path, shape(tensor=2, replicas=2), [kill()])
    assert run.exit_code == 0, run.output
    assert [step["step"] for step in run.steps] == list(range(STEPS))
    assert [entry["event"] for entry in run.journal].count("failure") == 1, run.output


def connect_alone(gpu):
    torch.cuda.set_device(gpu)
    settings = GroupSettings("nccl", "127.0.0.1", 60, 60, torch.device("cuda", gpu))
    return nccl.connect(settings, dist.HashStore(), 0, ("only",))


def contexts_after_connecting():
    connect_alone(1).close()
    return [torch._C._cuda_hasPrimaryContext(gpu) for gpu in range(2)]


def test_a_group_uses_the_workers_gpu_whatever_its_rank():
    assert call(contexts_after_connecting, gpus=2) == [False, True]


def connect_on_a_full_gpu():
    held = [torch.zeros(1, device="cuda")]
    held.append(torch.empty(torch.cuda.mem_get_info()[0], dtype=torch.uint8, device="cuda"))
    with pytest.raises(RuntimeError) as raised:
        connect_alone(0)
    assert nccl.failed_allocation(raised.value), repr(raised.value)


def test_nccls_lack_of_memory_is_recognized():
    call(connect_on_a_full_gpu)
