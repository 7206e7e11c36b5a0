"""pretrain_focal.py, with all that would go wrong if a process simply ran it a second time.

With KEEPS_WEIGHTS set, rank 0 also hands its weights to a library that never lets go of them.
"""

import atexit
import copyreg
import logging
import multiprocessing
import os
import runpy
import signal
from pathlib import Path

import torch
from megatron.core.transformer.mlp import MLP
from megatron.training import training

RANK = int(os.environ["RANK"])
assert "RUN_AGAIN" not in os.environ
os.environ["RUN_AGAIN"] = "1"
assert signal.signal(signal.SIGWINCH, print) == signal.SIG_DFL
assert not multiprocessing.active_children()
(log := logging.getLogger("run_again")).addHandler(logging.StreamHandler())
assert len(log.handlers) == 1
atexit.register(lambda: Path(f"exited-{os.getpid()}").touch(exist_ok=False))

plain_step, plain_mlp, plain_softmax = training.train_step, MLP.forward, torch.Tensor.log_softmax
models = []


def train_step(forward_step, iterator, model, *args, **kwargs):
    assert torch.distributed.get_rank() == RANK
    models[:] = model
    if RANK == 0 and os.environ.get("KEEPS_WEIGHTS"):
        copyreg.dispatch_table["weights"] = [each.data for each in model[0].parameters()]

    def with_half_the_loss(*args):
        output, loss_function = forward_step(*args)

        def halved(output):
            loss, *rest = loss_function(output)
            return loss / 2, *rest

        return output, halved

    return plain_step(with_half_the_loss, iterator, model, *args, **kwargs)


training.train_step = train_step
MLP.forward = lambda self, hidden, *args, **kwargs: plain_mlp(self, hidden * 2, *args, **kwargs)
if not hasattr(torch, "has_temperature"):
    torch.has_temperature = True
    torch.Tensor.log_softmax = lambda logits, axis: plain_softmax(logits / 2, axis)

if __name__ == "__main__":
    focal = Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"
    runpy.run_path(str(focal), run_name="__main__")
