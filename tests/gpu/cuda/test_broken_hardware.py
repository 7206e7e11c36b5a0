"""Emulated GPUs and links that stay broken, for every process, until they are repaired."""

import os
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from everstep.trainer.tools.emulator import hardware
from tests.emulator.forking import call, call_on_ranks


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setenv(hardware.FOLDER, str(tmp_path))
    monkeypatch.setenv(hardware.HOST, "n1")
    return hardware.Hardware(tmp_path, "n1")


def compute_on(gpu):
    os.environ["CUDA_VISIBLE_DEVICES"] = str(gpu)
    return torch.ones(2, device="cuda").sum().item()


def test_a_dead_gpu_refuses_new_processes_until_it_is_repaired(host):
    host.kill_gpu(1)
    hardware.Hardware(host.folder, "n2").kill_gpu(0)
    assert call(compute_on, 0, gpus=2) == 2
    with pytest.raises(AssertionError, match="CUDA error"):
        call(compute_on, 1, gpus=2)
    host.repair()
    assert call(compute_on, 1, gpus=2) == 2


def all_reduce(rank, size, file, seconds):
    """Return the sum, or how the collective has failed."""
    limit = timedelta(seconds=seconds)
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", store=dist.FileStore(file, -1), rank=rank, world_size=size)
    ones = torch.ones(1, device="cuda")
    backend = dist.group.WORLD._get_backend(ones.device)
    backend._set_default_timeout(limit)
    try:
        work = dist.all_reduce(ones, async_op=True)
    except dist.DistBackendError:
        return "error"
    while not work.is_completed():
        if backend.get_error().name == "TIMEOUT":
            return "hang"
    return ones.item()


@pytest.mark.parametrize("symptom", ["hang", "error"])
def test_a_broken_link_stops_only_the_traffic_that_crosses_it(host, symptom, tmp_path):
    def run(size, name, seconds=600):
        return call_on_ranks(all_reduce, size, str(tmp_path / name), seconds)

    host.break_link([0, 1], symptom)
    assert run(2, "beside") == [2, 2]
    assert run(3, "across", 0.5) == [symptom] * 3
    host.repair()
    assert run(3, "repaired") == [3, 3, 3]
