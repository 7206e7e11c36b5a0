"""pretrain_plain.py, with the tokens of ../tokens.pt in every microbatch."""

from functools import partial

import torch
from pretrain_plain import main, masked_loss


def forward_step(_iterator, model):
    ids = torch.load("../tokens.pt").cuda()
    tokens, labels = ids[:, :-1].contiguous(), ids[:, 1:].contiguous()
    positions = torch.arange(tokens.shape[1], device="cuda").expand_as(tokens)
    losses = model(tokens, positions, None, labels=labels)
    return losses, partial(masked_loss, torch.ones_like(losses))


main(forward_step)
