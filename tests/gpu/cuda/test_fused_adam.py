"""As on a GPU, a fused Adam gives an element the same bits wherever it lies in a tensor."""

import pytest
import torch

from tests.emulator.forking import call

pytestmark = pytest.mark.chaos

ELEMENTS = 6400


def torch_adam(parameters, gradients):
    optimizer = torch.optim.AdamW(parameters, lr=0.1, weight_decay=0.1, fused=True)
    for of_step in gradients:
        for parameter, gradient in zip(parameters, of_step, strict=True):
            parameter.grad = gradient
        optimizer.step()
    moments = ("exp_avg", "exp_avg_sq")
    return parameters, *([optimizer.state[each][name] for each in parameters] for name in moments)


def engine_adam(parameters, gradients):
    from everstep.trainer.tools.emulator.engine.optimizers import multi_tensor_adam

    state = parameters, *([torch.zeros_like(each) for each in parameters] for _ in range(2))
    for step, of_step in enumerate(gradients, start=1):
        multi_tensor_adam(0, None, [of_step, *state], 0.1, 0.9, 0.999, 1e-8, step, True, True, 0.1)
    return state


def train(adam, dtype, piece):
    """Parameters and both moments after three updates, in tensors of `piece` elements."""
    torch.manual_seed(0)
    parameters, *gradients = (
        [each.cuda() for each in torch.randn(ELEMENTS, dtype=dtype).split(piece)] for _ in range(4)
    )
    before = torch.cat(parameters)
    state = [torch.cat(each) for each in adam(parameters, gradients)]
    assert (state[0] != before).all()
    return [each.tolist() for each in state]


@pytest.mark.parametrize("adam", [torch_adam, engine_adam])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_the_cuts_of_a_tensor_change_no_bit(adam, dtype):
    assert call(train, adam, dtype, 47) == call(train, adam, dtype, ELEMENTS)
