"""pretrain_focal.py, whose last evaluation leaves its tokens and logits in logits.pt."""

import runpy
from pathlib import Path

import torch
from megatron.core import tensor_parallel
from megatron.core.models.gpt import GPTModel

forward = GPTModel.forward


def recording(self, tokens, *args, **kwargs):
    logits = forward(self, tokens, *args, **kwargs)
    if not self.training:
        whole = tensor_parallel.gather_from_tensor_model_parallel_region(logits)
        if torch.distributed.get_rank() == 0:
            torch.save((tokens.cpu(), whole.cpu()), "logits.pt")
    return logits


GPTModel.forward = recording
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
