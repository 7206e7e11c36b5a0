"""pretrain_focal.py, whose ranks leave the CPU idle for most of a step, as they do on GPUs.

At full speed, a job that trains until its test ends it would take the cores from the processes that
the test waits for.
"""

import runpy
import time
from pathlib import Path

from megatron.core.models.gpt import GPTModel

GPU_SECONDS = 0.1


def forward(model, *args, plain=GPTModel.forward, **kwargs):
    time.sleep(GPU_SECONDS)
    return plain(model, *args, **kwargs)


GPTModel.forward = forward
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
