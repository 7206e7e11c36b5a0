"""pretrain_plain.py, with the tokens of ../tokens.pt in every microbatch.

Their logits are left in logits.pt.
"""

from functools import partial

import torch
from megatron.core import mpu, tensor_parallel
from megatron.core.models.gpt import GPTModel
from pretrain_plain import main, masked_loss

compute_loss = GPTModel.compute_language_model_loss


def recording(self, labels, logits):
    whole = tensor_parallel.gather_from_tensor_model_parallel_region(logits.detach())
    if mpu.get_tensor_model_parallel_rank() == mpu.get_data_parallel_rank() == 0:
        torch.save(whole.transpose(0, 1).cpu(), "logits.pt")
    return compute_loss(self, labels, logits)


def forward_step(_iterator, model):
    ids = torch.load("../tokens.pt").cuda()
    tokens, labels = ids[:, :-1].contiguous(), ids[:, 1:].contiguous()
    positions = torch.arange(tokens.shape[1], device="cuda").expand_as(tokens)
    losses = model(tokens, positions, None, labels=labels)
    return losses, partial(masked_loss, torch.ones_like(losses))


GPTModel.compute_language_model_loss = recording
main(forward_step)
