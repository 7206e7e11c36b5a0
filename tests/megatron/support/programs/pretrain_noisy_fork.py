"""pretrain_focal.py with a fork that draws noise, and a hook that exists only during one call.

The fork's code lies in the package `megatron`. The hook amplifies the gradients of iteration 12.
"""

import runpy
from pathlib import Path

from megatron.core.transformer import mlp
from megatron.core.utils import unwrap_model
from megatron.training import training
from megatron.training.global_vars import get_train_state

FORK = """
import random, numpy

class Gains:
    def __init__(self):
        self.source = torch.Generator().manual_seed(5)

GAINS, JITTER, CALLS = Gains(), random.Random(3), 0

def forward(layer, *args, plain=MLP.forward, **kwargs):
    global CALLS
    output, bias = plain(layer, *args, **kwargs)
    noise = random.random() + numpy.random.rand() + float(torch.rand(()))
    if get_train_state().iteration > 5:
        CALLS += 1
        noise += JITTER.random() + float(torch.rand((), generator=GAINS.source)) + CALLS % 7
    return output * (1 + noise / 50), bias

MLP.forward = forward
"""
vars(mlp)["get_train_state"] = get_train_state
exec(FORK, vars(mlp))


def amplify(_module, _args, output):
    output.register_hook(lambda gradient: gradient * 100)


def train_step(step, *args, plain=training.train_step, **kwargs):
    def amplified(data, model):
        with unwrap_model(model).decoder.register_forward_hook(amplify):
            return step(data, model)

    return plain(amplified if get_train_state().iteration == 11 else step, *args, **kwargs)


training.train_step = train_step
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
