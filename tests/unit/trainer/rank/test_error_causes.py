"""A rank classifies its exception over the whole chain of causes."""

import errno
from unittest.mock import Mock

import pytest
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException

from everstep.health.error_causes import ErrorCause, device_error
from everstep.trainer.base.errors import GuestUnfit, classify
from everstep.trainer.base.refusal import MustNotTrain
from everstep.trainer.rank.error_reports import report_of

IO_ERROR = OSError(errno.EIO, "the server is away")
MISSING = FileNotFoundError("index.npy")
NO_SHARED_MEMORY = dist.DistBackendError(
    "NCCL error in: NCCLUtils.cpp:77, unhandled system error\n"
    "ncclSystemError: System call failed.\nLast error:\n/dev/shm/nccl-a: No space left on device"
)


def wrapped(cause=None, *, handled=None, kind=Exception):
    error = kind("cannot build the data set")
    error.__cause__, error.__context__ = cause, handled
    return error


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (wrapped(wrapped(IO_ERROR)), ErrorCause.STORAGE),
        (wrapped(handled=IO_ERROR, kind=SystemExit), ErrorCause.STORAGE),
        (ExceptionGroup("readers", [KeyError(), wrapped(IO_ERROR)]), ErrorCause.STORAGE),
        (CheckpointException("read", {1: (IO_ERROR, [])}), ErrorCause.STORAGE),
        (RuntimeError("in a worker:\nOSError: [Errno 116] Stale file handle"), ErrorCause.STORAGE),
        (wrapped(handled=ConnectionRefusedError(), kind=KeyError), ErrorCause.SCRIPT),
        (wrapped(MISSING), ErrorCause.MISSING_FILE),
        (wrapped(handled=MISSING), ErrorCause.SCRIPT),
        (wrapped(OSError(errno.EINVAL, "Invalid argument")), ErrorCause.SCRIPT),
        (wrapped(handled=NO_SHARED_MEMORY), ErrorCause.NCCL),
        (dist.DistBackendError("NCCL error: ncclInternalError"), ErrorCause.NCCL),
        (dist.DistBackendError("NCCL error: ncclInvalidUsage"), ErrorCause.SCRIPT),
        (dist.DistBackendError("NCCL operation timed out"), ErrorCause.CONNECTION),
        (dist.DistStoreError("no ncclUniqueId from rank 0"), ErrorCause.CONNECTION),
        (MustNotTrain("a.bin: No such file or directory"), ErrorCause.REFUSAL),
        (wrapped(handled=wrapped(IO_ERROR), kind=GuestUnfit), ErrorCause.STORAGE),
        (GuestUnfit("the model has a module named SlowDown"), ErrorCause.SCRIPT),
    ],
)
def test_a_report_has_the_cause_of_the_exception(error, cause):
    assert report_of(error, Mock(), 3).cause is cause


def test_the_description_begins_with_the_reason():
    assert classify(wrapped(IO_ERROR))[1].startswith("OSError: [Errno 5] the server is away, which")
    assert classify(NO_SHARED_MEMORY)[1].startswith("/dev/shm/nccl-a")
    plain = RuntimeError("NCCL Barrier failed: unhandled system error \nNCCL Last Error: no space")
    assert classify(plain)[1].startswith("no space (RuntimeError: NCCL Barrier failed")


def test_a_wrapped_gpu_error_counts_unless_it_was_handled_or_is_another_ranks():
    error = RuntimeError("CUDA error: uncorrectable ECC error")
    assert device_error(wrapped(error)) is error
    assert device_error(wrapped(handled=error)) is None
    assert device_error(CheckpointException("write", {1: (error, [])})) is None


def test_circular_causes_are_classified():
    member = KeyError()
    member.__cause__ = ExceptionGroup("readers", [member])
    member.__cause__.__cause__ = member
    assert classify(member)[0] is ErrorCause.SCRIPT
