"""What the test harness needs from stub GPUs. tests/emulator/level.py has the same names."""

import atexit
import os
import shutil
import tempfile
from contextlib import contextmanager, nullcontext
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from tests.stub_gpus.build import built_driver, built_operators


def variables():
    """Build the stubs, and return the environment variables that load them."""
    driver = built_driver()
    # An interpreter may need this path for its own libraries.
    path = dict.fromkeys([str(driver), *os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)])
    return {
        "LD_PRELOAD": str(driver / "libcuda.so.1"),
        "LD_LIBRARY_PATH": os.pathsep.join(filter(None, path)),
        "STUB_OPERATORS": str(built_operators()),
        "STUB_NCCL_SYMBOLS": str(driver / "nccl-symbols"),
        "STUB_FOLDER": str(shared_folder()),
        "NCCL_TOPO_FILE": str(Path(__file__).with_name("topology.xml")),
        "NCCL_IB_DISABLE": "1",
        "NCCL_SOCKET_IFNAME": "lo",
        "GLOO_SOCKET_IFNAME": "lo",
    }


@cache
def shared_folder():
    """Where ranks exchange their bytes. The outermost process makes it and removes it."""
    if "STUB_FOLDER" in os.environ:
        return Path(os.environ["STUB_FOLDER"])
    folder, owner = tempfile.mkdtemp(prefix="stub-gpus-", dir="/dev/shm"), os.getpid()
    atexit.register(lambda: os.getpid() == owner and shutil.rmtree(folder, ignore_errors=True))
    return Path(folder)


@contextmanager
def importing_before_fork():
    """Answer what imports ask about the GPU, since torch cannot forget that it initialized CUDA."""
    import torch

    gpu = SimpleNamespace(name="Stub H100", major=9, minor=0, multi_processor_count=132)
    with (
        patch.object(torch._C, "_cuda_getDeviceCount", lambda: 1),
        patch.object(torch._C, "_cuda_getDevice", lambda: 0),
        patch.object(torch.cuda, "_get_device_properties", lambda _: gpu, create=True),
        # This makes `_lazy_init` return at once.
        patch.object(torch.cuda._tls, "is_initializing", True, create=True),
    ):
        yield


def traced():
    """The stubs record no kernels, so every trace is empty."""
    return nullcontext([])
