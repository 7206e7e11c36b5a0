"""The example's script, with ranks that leave the CPU idle for most of a step, as on real GPUs.

At full speed, they would take the cores from the pods that a test waits for. They raise an error
while a file `bug` exists.
"""

import runpy
import time
from pathlib import Path

from megatron.core.models.gpt import GPTModel


def forward(model, *args, **kwargs):
    time.sleep(0.5)
    if Path("bug").exists():
        raise ValueError("token 50257 is not in the vocabulary")
    return plain_forward(model, *args, **kwargs)


plain_forward, GPTModel.forward = GPTModel.forward, forward
runpy.run_path(
    str(Path(__file__).parents[3] / "examples/megatron_script/pretrain.py"), run_name="__main__"
)
