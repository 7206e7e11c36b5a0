"""A rank that fails in cuBLAS asks CUDA whether a dying neighbor has ruined its context."""

import sys
import threading
from unittest.mock import Mock

import pytest

from everstep.trainer.megatron_loop.worker.command_exits import fatal_network_error
from everstep.trainer.process import errors

CUBLAS = "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling cublasGemmEx"
CONTAINED = "CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"


@pytest.mark.parametrize(
    ("raised", "sticky", "recorded"),
    [
        (CUBLAS, RuntimeError(CONTAINED), CONTAINED),
        (CUBLAS, RuntimeError("CUDA error: an illegal memory access"), CUBLAS),
        (CUBLAS, None, CUBLAS),
        ("a bug", RuntimeError(CONTAINED), "a bug"),
    ],
)
def test_only_error_226_replaces_a_librarys_error(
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
