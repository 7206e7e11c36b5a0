"""A launcher, and what its fork server preloads in place of everstep, for test_head_start.py."""

import os
import signal
import sys
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace

from everstep.health.events import DeviceId
from everstep.trainer.worker import early_test, shared_imports

SECONDS = 60.0


def describe(agent: Connection) -> None:
    """Send what a worker has inherited, and whether it can use CUDA."""
    torch = sys.modules["torch"]
    library = sys.modules.get("library")
    test = early_test.take(DeviceId(0, 0))
    found = SimpleNamespace(
        importer=getattr(library, "IMPORTER", None),
        major=getattr(library, "MAJOR", None),
        interface=os.environ.get("NCCL_SOCKET_IFNAME"),
        tested=test and test.result(SECONDS),
    )
    shared_imports.start_cuda_as_imports_would()
    found.has_started_cuda = torch.cuda.is_initialized()
    torch.cuda.set_device(1)
    # torch.compile knows this function by its identity.
    assert (
        getattr(library, "current_device", torch.cuda.current_device) is torch.cuda.current_device
    )
    found.gpu = torch.cuda.current_device()
    agent.send(found)


def where(_question: bytes) -> list[object]:
    """Answer as a read would."""
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    return [os.environ["CUDA_VISIBLE_DEVICES"], "torch" in sys.modules, "library" in sys.modules]


if __name__ == "__main__":
    from everstep.trainer.launch.starting import first_server, head_start

    signal.signal(signal.SIGINT, signal.default_int_handler)
    first_server.FirstServer.__init__.__defaults__ = ((),)
    with head_start.importing_ahead(lambda: Path(sys.argv[1])):
        signal.pause()
elif "fork_server import main" in sys.orig_argv[-1]:
    # The compiler would double the time of each test.
    shared_imports.TORCH = ()
