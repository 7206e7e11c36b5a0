"""pretrain_focal.py with slow forward passes. A file `kill-NODE` kills that node's rank once."""

import os
import runpy
import signal
import time
from pathlib import Path

from megatron.core.models.gpt import GPTModel


def forward(model, *args, plain=GPTModel.forward, **kwargs):
    order = Path(f"kill-{os.environ['SLURMD_NODENAME']}")
    if order.exists():
        order.unlink()
        signal.raise_signal(signal.SIGKILL)
    time.sleep(0.3)
    return plain(model, *args, **kwargs)


GPTModel.forward = forward
runpy.run_path(str(Path(__file__).parents[1] / "scripts/pretrain_focal.py"), run_name="__main__")
