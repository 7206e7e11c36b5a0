"""pretrain_focal.py with the habits of a team's script. All of its own state affects the loss.

It names a new --save whenever it starts, initializes the model as if every start were the first,
and keeps state in a module, in the optimizers, in the scheduler and in objects of its own.
"""

import os
import runpy
import sys
from collections import deque
from pathlib import Path

import torch
from megatron.core.models.gpt import GPTModel
from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.training import checkpointing, global_vars, training
from megatron.training.callbacks import CallbackManager

import everstep


class Average:
    def __init__(self, size):
        self.values = torch.zeros(size, device="cuda")

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


class Warming(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.calls = 0

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        destination[f"{prefix}calls"] = torch.tensor([self.calls])

    def _load_from_state_dict(self, state, prefix, *_):
        self.calls = int(state[f"{prefix}calls"])


def wraps(owner):
    def replace(wrapper):
        plain = getattr(owner, wrapper.__name__)
        setattr(owner, wrapper.__name__, lambda *args, **kwargs: wrapper(plain, *args, **kwargs))

    return replace


def keep_attribute(kind, name):
    @wraps(kind)
    def state_dict(plain, self):
        return plain(self) | {name: getattr(self, name)}

    @wraps(kind)
    def load_state_dict(plain, self, state):
        setattr(self, name, state.pop(name))
        plain(self, state)


def import_weights():
    source = torch.Generator().manual_seed(7)
    for weight in built["model"][0].parameters():
        weight.data.copy_(torch.randn(weight.shape, generator=source) * 0.2)
    built["optimizer"].reload_model_params()
    built["average"].values.zero_()


def load_checkpoint(*args, **kwargs):
    iteration, flops = checkpointing.load_checkpoint(*args, **kwargs)
    Path(f"loaded-{iteration}").touch()
    return iteration, flops


@wraps(training)
def setup_model_and_optimizer(plain, *args, **kwargs):
    result = built["model"], built["optimizer"], built["scheduler"] = plain(*args, **kwargs)
    Path(f"set-up-{global_vars.get_train_state().iteration}").touch()
    everstep.register_state("average", built.setdefault("average", Average(20_000)))
    import_weights()
    global_vars.get_train_state().consumed_train_samples = 0
    return result


@wraps(CallbackManager)
def trigger(plain, self, event, *args, **kwargs):
    if event == "on_train_start":
        import_weights()
    if event == "on_train_step_start":
        built["average"].values += 1
    return plain(self, event, *args, **kwargs)


@wraps(GPTModel)
def __init__(plain, self, *args, **kwargs):  # noqa: N807
    plain(self, *args, **kwargs)
    self.warming = Warming()


@wraps(GPTModel)
def forward(plain, self, *args, **kwargs):
    everstep.register_state("late", late := built.setdefault("late", Average(1)))
    self.warming.calls += 1
    own = late.values.add_(1) + built["average"].values[-1] + self.warming.calls
    return plain(self, *args, **kwargs) * (1 + own / 100)


@wraps(DistributedOptimizer)
def step_with_ready_grads(plain, self):
    self.updates += 1
    built["scheduler"].recent.append(self.updates)
    for group in self.optimizer.param_groups:
        group.setdefault("rates", []).append(group["lr"])
        for weight in group["params"]:
            if state := self.optimizer.state.get(weight):
                slow = state.setdefault("exp_avg_slow", torch.zeros_like(weight))
                factor = sum(group["rates"]) * sum(built["scheduler"].recent) / 10
                weight.data.sub_(slow.lerp_(weight.grad, 0.1), alpha=factor)
    return plain(self)


built = {}
training.load_checkpoint = load_checkpoint
DistributedOptimizer.updates, OptimizerParamScheduler.recent = 0, deque(maxlen=3)
keep_attribute(DistributedOptimizer, "updates")
keep_attribute(OptimizerParamScheduler, "recent")
sys.argv = [f"saved/by-{os.getpid()}" if word == "saved" else word for word in sys.argv]
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
