"""A rank that fails in cuBLAS or NCCL asks CUDA whether another error has ruined its context."""

import sys
import threading
from unittest.mock import Mock

import pytest

from everstep.trainer.base import crash_record as errors
from everstep.trainer.worker.command_exits import fatal_network_error

CUBLAS = "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling cublasGemmEx"
CONTAINED = "CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"
ECC = "CUDA error: uncorrectable ECC error encountered"
ASSERT = "CUDA error: device-side assert triggered"
CAPTURING = "CUDA error: operation not permitted when stream is capturing"


@pytest.mark.parametrize(
    ("raised", "sticky", "recorded"),
    [
        (CUBLAS, RuntimeError(CONTAINED), CONTAINED),
        ("NCCL Last Error: Failed to CUDA calloc async 4 bytes", RuntimeError(ECC), ECC),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED", RuntimeError(ASSERT), ASSERT),
        (CUBLAS, RuntimeError(CAPTURING), CUBLAS),
        (CUBLAS, None, CUBLAS),
        ("a bug", RuntimeError(CONTAINED), "a bug"),
    ],
)
def test_the_error_that_ruined_the_context_replaces_a_librarys(
    tmp_path, monkeypatch, capsys, raised, sticky, recorded
):
    cuda = Mock()
    cuda.current_stream().query.side_effect = sticky
    monkeypatch.setitem(sys.modules, "torch.cuda", cuda)
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)
    monkeypatch.setattr(errors, "faulthandler", Mock())
    monkeypatch.setattr(errors, "allow_stack_dumps", Mock())
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", "")
    file = tmp_path / "error.json"
    with pytest.raises(RuntimeError), errors.recording_errors(Mock(error_file=file)):
        raise RuntimeError(raised)
    assert f'"message": "RuntimeError: {recorded}"' in file.read_text()
    log = capsys.readouterr().err.splitlines()
    assert bool(fatal_network_error(1, log)) == (recorded == CONTAINED)
