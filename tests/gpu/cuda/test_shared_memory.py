"""The processes on an emulated GPU share its memory."""

import os
from multiprocessing import get_context

import pytest
import torch

from everstep.trainer.tools.emulator import hardware
from tests.emulator.forking import call

MIB = 1 << 20


@pytest.fixture(autouse=True)
def small_gpus(tmp_path, monkeypatch):
    monkeypatch.setenv(hardware.FOLDER, str(tmp_path))
    monkeypatch.setenv("EMULATED_GPU_BYTES", str(10 * MIB))
    monkeypatch.setenv("EMULATED_CONTEXT_BYTES", str(3 * MIB))


def hold_context(gpu, pipe):
    torch.cuda.set_device(gpu)
    pipe.send(None)
    pipe.recv()


def free_and_fits():
    free, _ = torch.cuda.mem_get_info()
    try:
        torch.nn.Identity()(torch.zeros(5 * MIB, dtype=torch.uint8, device="cuda"))
    except torch.OutOfMemoryError:
        return free // MIB, False
    finally:
        torch.cuda.empty_cache()
    return free // MIB, True


def beside_a_context_and_after_it(gpu):
    ours, theirs = get_context("fork").Pipe()
    other = get_context("fork").Process(target=hold_context, args=(gpu, theirs))
    other.start()
    ours.recv()
    beside = free_and_fits()
    other.kill()
    os.waitid(os.P_PID, other.pid, os.WEXITED | os.WNOWAIT)
    torch.cuda.empty_cache()
    return beside, free_and_fits()


def test_context_takes_memory_from_others_until_its_process_dies():
    assert call(beside_a_context_and_after_it, 0) == ((4, False), (7, True))


def test_context_on_another_gpu_takes_nothing():
    assert call(beside_a_context_and_after_it, 1, gpus=2) == ((7, True), (7, True))
