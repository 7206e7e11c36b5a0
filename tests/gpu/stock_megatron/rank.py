"""One rank of stock Megatron: `python -m tests.gpu.stock_megatron.rank FOLDER SCRIPT FLAGS`, or
forked."""

import os
import runpy
import sys
from importlib import import_module
from pathlib import Path, PosixPath, PurePosixPath

from tests.gpu.stock_megatron import bridge

WITH_EVERSTEP = "STOCK_RANK_WITH_EVERSTEP"
PRELOAD = (
    "megatron.training",
    "megatron.core.models.gpt",
    "torch.distributed.checkpoint",
    "torch._dynamo",
    "tests.gpu.stock_megatron.recorder",
)


def prepare():
    """Import Megatron as if everstep were not installed.

    torch would import everstep by itself, as a rendezvous backend. It only warns if it cannot.
    """
    assert "everstep" not in sys.modules
    sys.modules["everstep"] = None
    for name in PRELOAD:
        import_module(name)
    _work_around_megatron()
    for name in bridge.MODULES if bridge.is_wanted() else ():
        import_module(name)


def _work_around_megatron():
    """Two things that would stop megatron-core 0.21 in this environment on real GPUs too. The
    emulator must not hide them, since everstep's users meet them."""
    from megatron.core import safe_globals
    from megatron.core.datasets import utils

    # It runs `make` for its dataset helpers. The wheel has them compiled, and has no Makefile.
    utils.compile_helpers = lambda: None
    # It cannot read its own checkpoints: it allows pathlib.PosixPath in their metadata, and Python
    # 3.13 pickles that class as pathlib._local.PosixPath.
    if unpickler := getattr(safe_globals, "SafeDCPUnpickler", None):  # Older versions have none.
        unpickler._SAFE_CLASSES |= {
            (it.__module__, it.__name__) for it in (PosixPath, PurePosixPath)
        }


def run_script(folder, command):
    """Run the script as Python would, and write what it did into `folder`. Call `prepare` first."""
    import torch

    from tests.gpu.stock_megatron.recorder import Recorder
    from tests.gpu.stock_megatron.results import write_rank

    if with_everstep := os.environ.get(WITH_EVERSTEP):
        del sys.modules["everstep"]
        sys.path.insert(0, str(Path(__file__).parents[3] / "src"))
    recorder = Recorder()
    sys.argv = command
    sys.path.insert(0, str(Path(command[0]).parent))
    try:
        runpy.run_path(command[0], run_name="__main__")
    except SystemExit as error:
        # Megatron ends so for --exit-interval.
        if error.code:
            raise
    # Other ranks may still wait for collectives that this one has only launched.
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    ours = [name for name, module in sys.modules.items() if module and "everstep" in name]
    foreign = [name for name in ours if not name.startswith("everstep.trainer.tools.emulator")]
    assert with_everstep or not foreign, f"This is not stock Megatron: it has imported {foreign}."
    write_rank(folder, int(os.environ["RANK"]), recorder.result())


if __name__ == "__main__":
    prepare()
    run_script(Path(sys.argv[1]), sys.argv[2:])
