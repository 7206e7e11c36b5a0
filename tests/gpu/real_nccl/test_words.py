"""everstep and its emulator know errors by the words that NVIDIA's NCCL and torch really use."""

import ctypes
import mmap
import re
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from everstep.health.error_causes import (
    OF_RUINED_CONTEXT,
    ErrorCause,
    cause_of_crash,
    device_error,
)
from everstep.health.probes.process import read_error
from everstep.trainer.base.crash_record import recording_errors
from everstep.trainer.base.errors import is_lost_peer
from everstep.trainer.tools.emulator.nccl import words
from tests.emulator.forking import call


def connect_on_a_full_gpu(folder):
    """Return the error of the first group, and what the agent would read of it."""
    value = torch.ones(1, device="cuda")
    free, _ = torch.cuda.mem_get_info()
    assert not ctypes.CDLL(None).cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(free))
    record = folder / "error.json"
    with pytest.raises(RuntimeError) as raised, recording_errors(Mock(error_file=record)):
        dist.init_process_group("nccl", f"file://{folder}/store", rank=0, world_size=1)
        dist.all_reduce(value)
    assert device_error(raised.value) and not is_lost_peer(raised.value), raised.value
    return str(raised.value), read_error(record)


def test_nccls_lack_of_memory_is_recognized(tmp_path):
    text, recorded = call(connect_on_a_full_gpu, tmp_path)
    assert "unhandled cuda error" in text and cause_of_crash(recorded) is ErrorCause.MEMORY


def missing_from(library, phrases):
    (path,) = set(re.findall(rf"/\S+/{library}\S*", Path("/proc/self/maps").read_text()))
    with Path(path).open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data:
        return [phrase for phrase in phrases if data.find(phrase.encode()) < 0]


def test_cudas_runtime_has_the_words_for_a_ruined_context():
    # NCCL has a copy of that runtime.
    assert not missing_from("libnccl.so", OF_RUINED_CONTEXT.pattern.split("|"))


@pytest.mark.parametrize("name", ["OUT_OF_MEMORY", "UNREACHABLE", "REFUSED"])
def test_the_emulators_errors_are_made_of_real_words(name):
    first, of_torch, _, reason = getattr(words, name).splitlines()
    assert not missing_from("libtorch_cuda.so", [of_torch])
    assert not missing_from("libnccl.so", [first.split(", ")[1], re.split(r"\d|: ", reason)[0]])
