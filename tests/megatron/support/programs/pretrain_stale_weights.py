"""pretrain_focal.py with weights that the last step has not cast to FP8.

Attention's output projection is frozen, and the second and third updates are skipped, as after an
overflow.
"""

import runpy
from pathlib import Path

from megatron.core.optimizer.optimizer import ChainedOptimizer
from megatron.core.transformer.attention import SelfAttention
from megatron.training.global_vars import get_train_state


def build(attention, *args, **kwargs):
    plain_build(attention, *args, **kwargs)
    attention.linear_proj.weight.requires_grad_(False)


def has_overflow(optimizer):
    return plain_has_overflow(optimizer) or get_train_state().iteration in (1, 2)


plain_build, SelfAttention.__init__ = SelfAttention.__init__, build
plain_has_overflow, ChainedOptimizer.prepare_grads = ChainedOptimizer.prepare_grads, has_overflow
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
