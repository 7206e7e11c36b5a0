"""pretrain_focal.py with an optimizer that keeps a dict for each parameter, from its first update
on. No snapshot can hold that. Megatron's checkpoints do, for SGD in the format torch."""

import runpy
from pathlib import Path

from megatron.core.optimizer.optimizer import ChainedOptimizer


def update(optimizer):
    result = plain_update(optimizer)
    for inner in optimizer.chained_optimizers:
        for weight, state in inner.optimizer.state.items():
            counts = state.setdefault("counts", {"updates": 0})
            counts["updates"] += 1
            weight.detach().add_(1e-4 * counts["updates"])
    return result


plain_update, ChainedOptimizer.step = ChainedOptimizer.step, update
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
