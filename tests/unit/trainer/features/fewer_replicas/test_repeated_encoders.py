"""A MIMO encoder may run a batch twice only if nothing but its embeddings counts."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from everstep.trainer.adapter.mimo import encoders
from everstep.trainer.features.fewer_replicas import audit


class Attach(torch.autograd.Function):
    @staticmethod
    def forward(_, hidden, other):
        return hidden.clone()


class Codebook(nn.Module):
    def __init__(self, other):
        super().__init__()
        self.other, self.scale = other, nn.Parameter(torch.ones(()))

    def forward(self, hidden):
        return Attach.apply(hidden, self.other(self, hidden))


class Cached(nn.Module):
    def forward(self, hidden):
        self.register_buffer("angles", torch.ones(2), persistent=False)
        return hidden


def with_router(coefficient):
    layer = nn.Identity()
    layer.router = nn.Identity()
    layer.router.config = SimpleNamespace(moe_aux_loss_coeff=coefficient)
    return layer


@pytest.mark.parametrize(
    ("layer", "said"),
    [
        (nn.BatchNorm1d(2), "keeps statistics in 1."),
        (Codebook(lambda _, hidden: hidden.square().mean()), "adds a loss through Attach"),
        (with_router([0, 0.01]), "balances the experts of 1.router"),
        (nn.BatchNorm1d(2).eval(), ""),
        (Codebook(lambda own, _: own.scale), ""),
        (Codebook(lambda _, hidden: hidden * 2), ""),
        (with_router([0.0]), ""),
        (Cached(), ""),
    ],
)
def test_statistics_and_auxiliary_losses_fail_the_audit(monkeypatch, layer, said):
    monkeypatch.setattr(audit, "current", found := audit.Audit(counts_batches=False))
    step = encoders.checked_once(lambda batch, model: ({"images": model(batch)}, None))
    step(torch.rand(3, 2), nn.Sequential(nn.Linear(2, 2), layer, nn.Tanh()))
    assert said in found.obstacle
    assert bool(found.obstacle) == bool(said)
