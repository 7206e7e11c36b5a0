"""pretrain_focal.py with -inf for the logit of a padded token, and a file with a line per call."""

import math
import runpy
from pathlib import Path

import torch
from megatron.core.models.gpt import GPTModel


def forward(model, *args, plain=GPTModel.forward, **kwargs):
    with Path("calls").open("a") as file:
        print(file=file)
    logits = plain(model, *args, **kwargs)
    is_padding = torch.arange(logits.shape[-1], device="cuda") == logits.shape[-1] - 1
    return logits.masked_fill(is_padding, -math.inf)


GPTModel.forward = forward
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
