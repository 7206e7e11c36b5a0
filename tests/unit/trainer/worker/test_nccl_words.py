"""NCCL's errors mean the same in both of torch's backends, and wherever everstep meets them.

tests/gpu/real_nccl/test_words.py compares these texts with the real libraries'.
"""

import json
import signal

import pytest
import torch.distributed as dist

from everstep.health.error_causes import OF_GPU_MEMORY, ErrorCause, cause_of_crash, device_error
from everstep.health.events import DeviceId
from everstep.health.probes.process import read_error, read_exit
from everstep.trainer.base.errors import classify, is_lost_peer
from everstep.trainer.worker.command_exits import Cause, cause_of, fatal_network_error

RESULT = "unhandled cuda error (run with NCCL_DEBUG=INFO for details)"
NVLS = "Failed to bind NVLink SHARP (NVLS) Multicast memory of size 2097152 : CUDA error"
OF_GPU = {
    "Failed to CUDA malloc 6291456 bytes": ErrorCause.MEMORY,
    "Failed to CUDA calloc async 608 bytes": ErrorCause.MEMORY,
    "Failed to CUDA host alloc 4096 bytes": ErrorCause.MEMORY,
    "Cuda failure 2 'out of memory'": ErrorCause.MEMORY,
    f"{NVLS} 2 'out of memory'.": ErrorCause.MEMORY,
    "Cuda failure 'uncorrectable ECC error encountered'": ErrorCause.HARDWARE,
    "Cuda failure 710 'device-side assert triggered'": ErrorCause.ASSERT,
    "Cuda failure 700 'an illegal memory access was encountered'": ErrorCause.SCRIPT,
}
OF_FABRIC = (
    f"{NVLS} 401 'the operation cannot be performed in the present state'.",
    "Cuda failure 1 'invalid argument'",
    "Cuda failure 800 'operation not permitted'",
)


def original(reason):
    return dist.DistBackendError(
        f"NCCL error in: NCCLUtils.cpp:94, {RESULT}, NCCL version 2.26.2\n"
        f"ncclUnhandledCudaError: Call to CUDA function failed.\nLast error:\n{reason}"
    )


def nccl2(reason):
    return RuntimeError(f"NCCL GroupEnd failed: {RESULT} \nNCCL Last Error: {reason}")


@pytest.fixture(params=[original, nccl2])
def backend(request):
    return request.param


def printed(error):
    lines = f"Traceback (most recent call last):\n{type(error).__name__}: {error}".splitlines()
    return [*(f"[rank3]: {line}" for line in lines), "[W101] Warning: a group was not destroyed"]


@pytest.mark.parametrize("reason", OF_GPU)
def test_an_error_of_the_gpu_is_never_the_networks(backend, reason):
    error = backend(reason)
    assert device_error(error) is error and not is_lost_peer(error)
    hiding = ValueError("the group is not initialized in the world group map")
    hiding.__context__ = error
    assert not is_lost_peer(hiding)


@pytest.mark.parametrize(("reason", "cause"), OF_GPU.items())
def test_the_reason_reaches_the_controller_by_every_way(backend, reason, cause, tmp_path):
    error = backend(reason)
    (record := tmp_path / "error.json").write_text(json.dumps({"message": {"message": str(error)}}))
    (log := tmp_path / "log").write_text(f"  what():  {error}\nFatal Python error: Aborted\n")
    aborted = read_exit(DeviceId(0, 0), 1, -signal.SIGABRT, log)
    of_command, said = cause_of(1, printed(error))
    assert of_command is Cause.DEVICE
    for text in read_error(record), aborted.raised, said:
        assert text.startswith(reason) and cause_of_crash(text) is cause
    assert any(map(OF_GPU_MEMORY.search, printed(error))) == (cause is ErrorCause.MEMORY)


@pytest.mark.parametrize("reason", OF_FABRIC)
def test_a_failure_to_map_a_peers_memory_blames_no_gpu(backend, reason):
    cause, text = classify(backend(reason))
    assert cause is ErrorCause.NCCL and text.startswith(reason)
    assert not device_error(backend(reason))
    assert cause_of(1, printed(backend(reason)))[0] is not Cause.DEVICE


def test_error_226_in_nccl_is_a_lost_peer(backend):
    reason = "Cuda failure 'Invalid access of peer GPU memory over nvlink or a hardware error'"
    assert device_error(backend(reason))
    assert fatal_network_error(1, printed(backend(reason))).startswith(reason)


@pytest.mark.parametrize(
    ("result", "cause"),
    [
        ("internal error - please report this issue to the NCCL developers", ErrorCause.NCCL),
        ("invalid usage (run with NCCL_DEBUG=WARN for details)", ErrorCause.SCRIPT),
    ],
)
def test_nccl2s_other_results_count_as_the_original_backends(result, cause):
    error = RuntimeError(f"NCCL Send failed: {result} \nNCCL Last Error: ")
    assert classify(error)[0] is cause


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("CUDA driver error: out of memory", ErrorCause.MEMORY),
        ("CUDA driver error: device not ready", ErrorCause.SCRIPT),
        ("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED", ErrorCause.MEMORY),
        ("CUDA ran out of memory outside PyTorch's allocator.", ErrorCause.MEMORY),
        ("unhandled system error \nNCCL Last Error: Failed to malloc 64 bytes", ErrorCause.MEMORY),
    ],
)
def test_errors_of_the_driver_and_other_allocators_end_the_process(text, cause):
    assert device_error(RuntimeError(text)) and cause_of_crash(text) is cause
