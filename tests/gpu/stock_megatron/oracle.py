"""Runs a script through Megatron-LM's own `pretrain`, on emulated GPUs and without everstep.

It needs `megatron.training`, which megatron-core 0.19 and newer have. Any test can call
`run_stock`. Tests that want the same run share it through the session fixture `stock`, which
another folder gets with `from tests.gpu.stock_megatron.conftest import stock` in its conftest.py.
"""

import atexit
import multiprocessing
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

from torch.distributed import TCPStore

from everstep.trainer.tools.emulator import reports
from everstep.trainer.tools.emulator.build import installed_torch
from everstep.trainer.tools.emulator.environment import MAX_GPUS
from tests.add_ons import add_on
from tests.emulator import ROOT
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.rank import WITH_EVERSTEP
from tests.gpu.stock_megatron.results import TRACES, read_run

FOCAL = ROOT / "tests/e2e/scripts/pretrain_focal.py"
LIMIT_SECONDS = 300
IMPORT_SECONDS = 300
LOG_LINES = 60


class StockFailed(AssertionError):
    """A rank failed or hung. The message has the end of its log."""


def run_stock(
    folder,
    *flags,
    ranks=1,
    script=FOCAL,
    transformer_engine=False,
    environment=None,
    seconds=LIMIT_SECONDS,
    with_everstep=False,
    checkout=None,
    traces=False,
):
    """Run `script` as torchrun would, in `folder`, and return its `results.Run`.

    Each of `flags` may have several words. The ranks get the variables of `environment` after torch
    and Megatron are imported. Raises StockFailed if a rank fails, or has not ended in `seconds`.
    Only `with_everstep` can the script import everstep, to compare a part of it with a stock run.
    Megatron is the installed one, or that of a `checkout` whose dataset helpers are compiled.
    """
    folder = Path(folder).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    (reported := folder / "reports.jsonl").unlink(missing_ok=True)
    # As under torchrun, the store outlives every rank.
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    shared = {
        "EMULATED_GPUS": str(ranks),
        reports.VARIABLE: str(reported),
        "WORLD_SIZE": str(ranks),
        "LOCAL_WORLD_SIZE": str(ranks),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(store.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        WITH_EVERSTEP: "1" if with_everstep else "",
        TRACES: "1" if traces else "",
        **connections(*flags),
        **(environment or {}),
    }
    command = [str(Path(script).resolve()), *words(*flags)]
    request = folder, command, ranks, shared, seconds
    failure = server(transformer_engine, checkout).ask(request, seconds + IMPORT_SECONDS)
    found = reports.read_reports(reported)
    if failure:
        what, culprits = failure
        logs = [_end_of(folder / f"rank-{rank}.log") for rank in culprits]
        raise StockFailed("\n".join([f"Stock Megatron: {what}.", *logs, *map(str, found)]))
    return read_run(folder, ranks, found)


def words(*flags):
    return [word for each in flags for word in str(each).split()]


def connections(*flags):
    """Megatron demands one connection to the GPU for tensor parallelism, and more for FSDP."""
    is_fsdp = any("fsdp" in word for word in words(*flags) if word.startswith("--use-"))
    return {"CUDA_DEVICE_MAX_CONNECTIONS": "8" if is_fsdp else "1"}


def rank_variables(transformer_engine, checkout=None):
    """The environment of a rank, whichever GPUs and packages the caller has in its own."""
    # These add-ons are the exception, as a whole suite runs with them or without them.
    on_path = {Path(each).resolve() for each in sys.path}
    names = "megatron", "msc", "muon", "triton", installed_torch()[0].parent.name
    kept = [each for each in map(add_on, names) if each.resolve() in on_path]
    path = os.pathsep.join(map(str, filter(None, (ROOT, checkout, *kept))))
    with patch.dict(os.environ, PYTHONPATH=path, CUDA_DEVICE_MAX_CONNECTIONS="1"):
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
        return os.environ | variables(MAX_GPUS, transformer_engine=transformer_engine)


def _end_of(log):
    lines = log.read_text(errors="replace").splitlines()
    return "\n".join([f"---- The end of {log}:", *lines[-LOG_LINES:]])


_SERVERS = {}


def server(transformer_engine, checkout=None, module="tests.gpu.stock_megatron.server"):
    """Megatron looks for Transformer Engine when it is imported, so that needs its own server."""
    key = transformer_engine, checkout, module
    if key not in _SERVERS or not _SERVERS[key].is_running:
        _SERVERS[key] = _Server(module, rank_variables(transformer_engine, checkout))
    return _SERVERS[key]


class _Server:
    """A process of `module`. It runs one job at a time, and ends with this process."""

    def __init__(self, module, environment):
        self._connection, theirs = multiprocessing.Pipe()
        with theirs, tempfile.NamedTemporaryFile(prefix="stock-server-") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", module, str(theirs.fileno())],
                env=environment,
                cwd=ROOT,
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
            atexit.register(self.close)
            theirs.close()
            try:
                self.answer(IMPORT_SECONDS)
            except StockFailed:
                said = _end_of(Path(log.name))
                raise StockFailed(f"Stock Megatron cannot be imported.\n{said}") from None

    @property
    def is_running(self):
        return self._process.poll() is None

    def ask(self, request, seconds):
        self._connection.send(request)
        return self.answer(seconds)

    def close(self):
        self._process.terminate()
        self._process.wait()
        self._connection.close()

    def answer(self, seconds):
        """After an interruption the server is closed, or the next job would get this answer."""
        try:
            if not self._connection.poll(seconds):
                raise EOFError
            return self._connection.recv()
        except EOFError:
            self.close()
            raise StockFailed("The server of stock Megatron's ranks does not answer.") from None
        except BaseException:
            self.close()
            raise
