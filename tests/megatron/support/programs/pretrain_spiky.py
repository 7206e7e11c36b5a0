"""pretrain_focal.py with bad data. SPIKES, such as "11:1e3 13:nan", has iterations and factors.

The factor scales the logits of one microbatch of the last rank, wherever it runs later.
"""

import os
import runpy
from pathlib import Path

import torch
from megatron.core.models.gpt import GPTModel
from megatron.training.global_vars import get_train_state

FACTORS = dict(pair.split(":") for pair in os.environ["SPIKES"].split())


def forward(model, *args, plain=GPTModel.forward, **kwargs):
    logits, iteration = plain(model, *args, **kwargs), str(get_train_state().iteration + 1)
    if iteration not in FACTORS or not model.training:
        return logits
    bad, tokens = Path(f"bad-{iteration}"), str(args[0].tolist())
    if torch.distributed.get_rank() == torch.distributed.get_world_size() - 1 and not bad.exists():
        bad.write_text(tokens)
    is_bad = bad.exists() and bad.read_text() == tokens
    return logits * float(FACTORS[iteration]) if is_bad else logits


GPTModel.forward = forward
runpy.run_path(
    str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"), run_name="__main__"
)
