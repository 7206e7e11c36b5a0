"""pretrain_gated.py with slow forward passes, each of which it notes as ticking.sh does."""

import os
import runpy
import time
from pathlib import Path

import torch
from megatron.core.models.gpt import GPTModel
from megatron.training.global_vars import get_train_state

NODE = os.environ["NODE"]


def forward(model, *args, plain=GPTModel.forward, **kwargs):
    step = get_train_state().iteration
    if Path("talk").exists():
        print(f"node {NODE} is in step {step}", flush=True)
    with Path(f"ticks{NODE}").open("a") as file:
        print(
            Path(os.environ.get("MACHINE_PROC", "/proc"), "self").readlink(),
            step,
            torch.distributed.get_rank(),
            file=file,
        )
    time.sleep(0.5)
    return plain(model, *args, **kwargs)


GPTModel.forward = forward
runpy.run_path(str(Path(__file__).parents[1] / "e2e/slurm/pretrain_gated.py"), run_name="__main__")
