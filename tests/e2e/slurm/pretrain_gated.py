"""pretrain_focal.py, whose ranks wait in step N while a file `hold-N` exists.

They raise an error there while a file `bug-N` exists.
"""

import os
import runpy
import time
from pathlib import Path

from megatron.core.models.gpt import GPTModel
from megatron.training.global_vars import get_train_state


def forward(model, *args, **kwargs):
    step = get_train_state().iteration
    if Path(f"bug-{step}").exists():
        raise ValueError("token 50257 is not in the vocabulary")
    while Path(f"hold-{step}").exists():
        # On a host of tests/hosts, the test knows this process by another ID than its own.
        pid = Path(os.environ.get("MACHINE_PROC", "/proc"), "self").readlink()
        Path(f"held-{step}-{pid}").touch()
        Path(f"reached-{step}").touch()
        time.sleep(0.1)
    return plain_forward(model, *args, **kwargs)


plain_forward, GPTModel.forward = GPTModel.forward, forward
runpy.run_path(str(Path(__file__).parents[1] / "scripts/pretrain_focal.py"), run_name="__main__")
