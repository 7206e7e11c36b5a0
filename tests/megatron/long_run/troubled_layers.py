"""Megatron's own Transformer Engine layers for `--spec`, with the troubles of a user's code.

Files in the directory `cues` cause the troubles. None of them changes what a step computes.
"""

import os
import threading
import time
from pathlib import Path

import torch
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_with_transformer_engine_spec
from megatron.training import get_args, global_vars

CUES = Path("cues")
layer = get_gpt_layer_with_transformer_engine_spec()
forward = GPTModel.forward


def cue(name):
    try:
        return float((CUES / name).read_text())
    except FileNotFoundError:
        return None


def iteration():
    """From version 0.21 on, `curr_iteration` stays 0."""
    state = getattr(global_vars, "get_train_state", get_args)()
    return max(state.iteration, get_args().curr_iteration)


def upload_metrics():
    (CUES / "logger").unlink()
    raise BrokenPipeError(32, "The logger lost its server")


def troubled(*args, **kwargs):
    # The time that a real model would spend on the GPU, which leaves the CPU to others.
    time.sleep(cue("step_seconds") or 0)
    if os.environ["RANK"] == "0":
        if cue("tell_port"):
            (CUES / "tell_port").write_text(os.environ["MASTER_PORT"])
            (CUES / "tell_port").rename(CUES / "port")
        if cue("logger"):
            (logger := threading.Thread(target=upload_metrics, daemon=True)).start()
            logger.join()
        if (step := cue("oom")) and iteration() >= step:
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 1.50 GiB.")
    return forward(*args, **kwargs)


GPTModel.forward = troubled
