"""Whether a data set gives the same samples again."""

import pytest
import torch

from everstep.trainer.megatron_loop.adapter.repeatability import TrainingData


@pytest.mark.parametrize("kind", [list, tuple, torch.stack])
def test_a_data_set_may_be_a_plain_sequence(kind):
    data = TrainingData()
    data._dataset = kind([torch.zeros(2), torch.ones(2)])
    assert data.why_samples_vary() == ""
