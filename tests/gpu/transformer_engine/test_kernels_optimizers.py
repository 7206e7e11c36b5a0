"""Transformer Engine's optimizers and multi-tensor kernels on the emulator, compared with torch."""

import pytest
import torch

from tests.gpu.transformer_engine.kernel_checks import assert_close, on_gpu, random

ADAM = {"lr": 0.1, "betas": (0.8, 0.9), "eps": 1e-3, "weight_decay": 0.2}


def train(fused, oracle, dtype=torch.float32):
    """Take three steps with each, and return the fused optimizer and the pairs of parameters."""
    ours = [random(3, 5, dtype=dtype), random(7, dtype=dtype)]
    theirs = [each.detach().cpu().float().requires_grad_() for each in ours]
    fused, oracle = fused(ours), oracle(theirs)
    for _ in range(3):
        for one, other in zip(ours, theirs, strict=True):
            one.grad = torch.randn(one.shape).to(one)
            other.grad = one.grad.cpu().float()
        fused.step()
        oracle.step()
    return fused, list(zip(ours, theirs, strict=True))


@pytest.mark.parametrize("capturable", [False, True])
@on_gpu
def test_adam(te, capturable):
    for decoupled, oracle in (True, torch.optim.AdamW), (False, torch.optim.Adam):
        options = ADAM | {"adam_w_mode": decoupled, "capturable": capturable}
        _, pairs = train(
            lambda ours, options=options: te.optimizers.FusedAdam(ours, **options),
            lambda theirs, oracle=oracle: oracle(theirs, **ADAM),
        )
        for ours, theirs in pairs:
            assert_close(ours, theirs)


@pytest.mark.parametrize("remainders", [False, True])
@on_gpu
def test_adam_keeps_float32_masters_of_bfloat16_parameters(te, remainders):
    options = ADAM | {"master_weights": True, "store_param_remainders": remainders}
    fused, pairs = train(
        lambda ours: te.optimizers.FusedAdam(ours, **options),
        lambda theirs: torch.optim.AdamW(theirs, **ADAM),
        torch.bfloat16,
    )
    for ours, theirs in pairs:
        master = fused.state[ours]["master_param"]
        if remainders:
            master = (ours.detach().float().view(torch.int32) + master).view(torch.float32)
        assert_close(master, theirs)
        assert torch.equal(ours, master.bfloat16())


@pytest.mark.parametrize("option", [{"nesterov": True}, {"dampening": 0.3}], ids=str)
@on_gpu
def test_sgd(te, option):
    options = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.2, **option}
    _, pairs = train(
        lambda ours: te.optimizers.FusedSGD(ours, **options),
        lambda theirs: torch.optim.SGD(theirs, **options),
    )
    for ours, theirs in pairs:
        assert_close(ours, theirs)


@on_gpu
def test_norms_and_scaling_note_an_overflow(te):
    kernels, overflow = te.optimizers, torch.zeros(1, dtype=torch.int32, device="cuda")
    tensors = [random(3, 5).detach(), random(7).detach()]

    def apply(kernel, lists, argument):
        return kernels.multi_tensor_applier(kernel, overflow, lists, argument)

    norms = torch.stack([each.norm() for each in tensors])
    total, each = apply(kernels.multi_tensor_l2norm, [tensors], True)
    assert_close(total, norms.norm().view(1))
    assert_close(each, norms)

    apply(kernels.multi_tensor_scale, [tensors, tensors], 0.5)
    apply(kernels.multi_tensor_scale_tensor, [tensors, tensors], torch.tensor([3.0]).cuda())
    assert_close(torch.stack([each.norm() for each in tensors]), norms * 1.5)
    assert not overflow.item()

    tensors[1][2] = torch.inf
    apply(kernels.multi_tensor_scale, [tensors, tensors], 0.5)
    assert overflow.item()


@on_gpu
def test_tensors_that_the_real_kernels_would_misread_are_refused(te):
    overflow, x = torch.zeros(1, dtype=torch.int32, device="cuda"), random(3, 5)
    for other, message in (x.cpu(), "not on a GPU"), (x.T, "contiguous"), (x.half(), "dtype"):
        with pytest.raises(RuntimeError, match=message):
            te.optimizers.multi_tensor_l2norm(1024, overflow, [[x, other]], False)
