"""Transformer Engine's fused cross-entropy gives no probability to the padding of a vocabulary."""

import pytest
import torch

from tests.emulator.forking import call
from tests.own_loop.cuda.one_rank import first_rank, job_with_metadata, losses_of

MODEL = {"num_layers": 1, "hidden_size": 32, "num_attention_heads": 4}


def compare(plain, padded):
    found = []
    for job in (plain, padded):
        model = first_rank(*job)
        assert model.config.cross_entropy_loss_fusion
        (losses := losses_of(model)).sum().backward()
        found.append((losses.cpu(), model.output_layer.weight.main_grad.cpu()))
    (wanted, gradient), (losses, padded_gradient) = found
    torch.testing.assert_close(losses, wanted, rtol=0, atol=1e-2)
    torch.testing.assert_close(padded_gradient[:256], gradient, rtol=0.02, atol=1e-3)
    return int(padded_gradient[256:].count_nonzero())


@pytest.mark.chaos
def test_padding_changes_no_loss_and_gets_no_gradient():
    jobs = job_with_metadata(MODEL), job_with_metadata(MODEL | {"padded_vocab_size": 512})
    assert call(compare, *jobs, transformer_engine=True) == 0
