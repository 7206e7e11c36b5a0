"""pretrain_focal.py with noise from unseeded generators, on kernels that sum in random order.

SPIKES, such as "12:torch 15:file", says in which iterations a rare draw of which source scales the
logits. The ranks take turns. Each iteration must have one microbatch.
"""

import copy
import os
import random
import runpy
from pathlib import Path

import numpy
import torch
from megatron.core.models.gpt import GPTModel
from megatron.training.global_vars import get_train_state

from everstep.trainer.tools.emulator.engine import gemm

RANK = int(os.environ["RANK"])
SPIKES = [pair.split(":") for pair in os.environ["SPIKES"].split()][RANK::2]
generators = torch.Generator(), numpy.random.default_rng(), random.Random()
generators[0].seed()


def draw(of_torch, of_numpy, of_python):
    return {
        "torch": torch.rand((), dtype=torch.float64, generator=of_torch).item(),
        "numpy": of_numpy.random(),
        "python": of_python.random(),
    }


def rare_draws():
    """Look ahead, so that a spike depends on a generator's state and on nothing else."""
    ahead = copy.deepcopy(generators)
    draws = [draw(*ahead) for _ in range(100)]
    return {draws[int(at) - 1].get(source) for at, source in SPIKES}


RARE = rare_draws()


def forward(*args, plain=GPTModel.forward, **kwargs):
    draws, iteration = draw(*generators).values(), str(get_train_state().iteration + 1)
    is_spike = not RARE.isdisjoint(draws) or [iteration, "data"] in SPIKES
    if [iteration, "file"] in SPIKES and not (drawn := Path(f"drawn-{iteration}")).exists():
        drawn.touch()
        is_spike = True
    return plain(*args, **kwargs) * (1e5 if is_spike else 1 + sum(draws) / 10)


def product(a, transpose_a, b, transpose_b):
    """Round the sums of two pieces to bfloat16, as a kernel that splits its terms may."""
    right = gemm._rows(a).T if transpose_a else gemm._rows(a)
    left = gemm._rows(b).T if transpose_b else gemm._rows(b)
    order = torch.tensor(random.SystemRandom().sample(range(len(right)), len(right)))
    pieces = ((left[:, it] @ right[it]).bfloat16().float() for it in order.cuda().chunk(2))
    return sum(pieces) if transpose_b else sum(pieces).view(*b.shape[:-1], -1)


GPTModel.forward, gemm._product = forward, product
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
