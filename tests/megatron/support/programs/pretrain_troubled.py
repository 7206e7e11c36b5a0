"""pretrain_focal.py with more state, or with bugs, as the variable TROUBLE says.

- drift: the logits depend on a buffer, an extra state and an amax history, which each forward pass
  changes. The optimizer keeps a number and a list of matrices for each parameter.
- raise: the loss function raises in iteration 4.
- outage: the first two attempts at iteration 3 have an I/O error.
- hiccup: the same with a KeyError.
- assert: rank 0 has a device-side assert in iteration 4.
- memory: a single replica runs out of memory, and a logger's thread raises with two.
- nccl memory: the same, but in NCCL.
- nan: the update of iteration 4 leaves a NaN in a master weight of rank 1, the first time.
"""

import gc
import os
import runpy
import threading
from pathlib import Path
from types import SimpleNamespace

import torch
from megatron.core.models.gpt import GPTModel
from megatron.core.optimizer.optimizer import ChainedOptimizer
from megatron.training.global_vars import get_train_state

from everstep.trainer.tools.emulator.nccl.words import OUT_OF_MEMORY

TROUBLE = os.environ["TROUBLE"]


class Counting(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("passes", torch.zeros(1, device="cuda"))
        self.calls = 0

    def get_extra_state(self):
        return {"calls": self.calls}

    def set_extra_state(self, state):
        self.calls = state["calls"]

    def forward(self):
        self.calls += 1
        return self.passes.add_(1).float() / 100 + self.calls / 50


class DelayedScaling(torch.nn.Module):
    """Has its history where Transformer Engine's modules do, and makes it as late."""

    def __init__(self):
        super().__init__()
        self.fp8_meta = {}

    def get_extra_state(self):
        return torch.tensor([len(self.fp8_meta["scaling_fwd"].amax_history)])

    def set_extra_state(self, state):
        history = torch.zeros(int(state), device="cuda")
        self.fp8_meta["scaling_fwd"] = SimpleNamespace(amax_history=history, scale=history[:1] + 1)

    def forward(self, values):
        if not self.fp8_meta:
            self.set_extra_state(torch.tensor([16]))
        scaling = self.fp8_meta["scaling_fwd"]
        scaling.amax_history.copy_(scaling.amax_history.roll(1))
        scaling.amax_history[:1] = values.detach().abs().amax()
        return scaling.scale.copy_(1 + scaling.amax_history.mean()).clone()


def build(model, *args, **kwargs):
    plain_build(model, *args, **kwargs)
    if TROUBLE == "drift":
        model.counting, model.scaling = Counting(), DelayedScaling()


def forward(model, *args, **kwargs):
    logits = plain_forward(model, *args, **kwargs)
    if TROUBLE == "raise" and get_train_state().iteration == 3:
        await_snapshots()
        look_up_the_label()
    if (TROUBLE, get_train_state().iteration, torch.distributed.get_rank()) == ("assert", 3, 0):
        raise RuntimeError("CUDA error: device-side assert triggered")
    is_early_attempt = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")) < 2
    if TROUBLE in ("outage", "hiccup") and is_early_attempt and get_train_state().iteration == 2:
        await_snapshots()
        raise OSError(5, "Input/output error") if TROUBLE == "outage" else KeyError("hiccup")
    if TROUBLE == "memory":
        if torch.distributed.get_world_size() == 1:
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 1.50 GiB.")
        threading.Thread(target=look_up_the_label).start()
    if TROUBLE == "nccl memory" and torch.distributed.get_world_size() == 1:
        raise torch.distributed.DistBackendError(OUT_OF_MEMORY)
    if TROUBLE == "drift":
        logits = logits * (model.counting() + model.scaling(logits))
    return logits


def await_snapshots():
    """The first error ends all ranks, and would race with the background copy of the last step."""
    for each in gc.get_objects():
        if type(each).__name__ == "Snapshots":
            each.wait()
    torch.distributed.barrier()


def look_up_the_label():
    raise KeyError("no such label")


def drift(weight, state):
    state["updates"] = state.get("updates", 0) + 1
    first = torch.arange(6.0, device="cuda").view(2, 3)
    factors = state.get("factors", [first, first.t()])
    state["factors"] = [each * 1.5 for each in factors]
    weight += 1e-4 * (state["updates"] + factors[0][0, 1] + factors[1][2, 0])


def update(optimizer):
    if TROUBLE == "drift":
        for inner in optimizer.chained_optimizers:
            for weight, state in inner.optimizer.state.items():
                drift(weight.detach(), state)
    result, once = plain_update(optimizer), Path("has-fired")
    is_due = (get_train_state().iteration, torch.distributed.get_rank()) == (3, 1)
    if TROUBLE == "nan" and is_due and not once.exists():
        once.touch()
        optimizer.get_parameters()[0].detach()[:1] = torch.nan
    return result


plain_build, GPTModel.__init__ = GPTModel.__init__, build
plain_forward, GPTModel.forward = GPTModel.forward, forward
plain_update, ChainedOptimizer.step = ChainedOptimizer.step, update
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
