"""Records each iteration's samples and hyperparameters, and lets the story's events strike.

It knows nothing of everstep, and patches nothing of Megatron.
"""

import zlib
from functools import wraps
from pathlib import PosixPath

import events
import probe
import torch
from megatron.core import safe_globals
from megatron.core.datasets import utils
from megatron.training.global_vars import get_train_state
from torch.optim.optimizer import register_optimizer_step_pre_hook

HYPERPARAMETERS = "lr", "weight_decay", "betas", "eps", "momentum"


def watched(forward_step):
    # With these two changes, Megatron's wheel also runs and resumes under torchrun.
    utils.compile_helpers = lambda: None
    safe_globals.SafeDCPUnpickler._SAFE_CLASSES |= {(PosixPath.__module__, "PosixPath")}
    register_optimizer_step_pre_hook(_record_hyperparameters)
    trained = set()

    @wraps(forward_step)
    def step(iterator, model, *args, **kwargs):
        iteration = get_train_state().iteration + model.training
        if model.training:
            if not trained:
                probe.append("first iterations", iteration)
            trained.add(iteration)
            events.strike(iteration, model)
        kind = "samples" if model.training else "evaluated samples"
        return forward_step(
            iterator and _recorded(iterator, kind, iteration), model, *args, **kwargs
        )

    return step


def _recorded(iterator, kind, iteration):
    for batch in iter(iterator.__next__, None):
        if not torch.cuda.is_current_stream_capturing():
            tokens = next(batch[it] for it in ("tokens", "text", "text_enc") if it in batch)
            for sample in torch.atleast_2d(tokens).cpu():
                probe.append("seen", [kind, iteration, zlib.crc32(sample.numpy().tobytes())])
        yield batch


def _record_hyperparameters(optimizer, *_):
    for group in optimizer.param_groups:
        # In a CUDA graph, they are tensors.
        values = {it: group.get(it) for it in HYPERPARAMETERS if not torch.is_tensor(group.get(it))}
        if group["params"]:
            probe.append("seen", ["hyperparameters", get_train_state().iteration + 1, str(values)])
