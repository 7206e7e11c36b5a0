"""pretrain_focal.py, in which a rank stops in iteration 6 the first time, until it is killed.

That rank creates the file that the variable HELD names.
"""

import os
import runpy
import threading
from pathlib import Path

from megatron.core.models.gpt import GPTModel
from megatron.training.global_vars import get_train_state


def forward(model, *args, **kwargs):
    held = Path(os.environ["HELD"])
    if get_train_state().iteration == 5 and not held.exists():
        held.touch()
        threading.Event().wait()
    return plain_forward(model, *args, **kwargs)


plain_forward, GPTModel.forward = GPTModel.forward, forward
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
