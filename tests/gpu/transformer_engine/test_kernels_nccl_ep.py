"""Transformer Engine's NCCL EP between two emulated GPUs, against experts that are all local."""

import pytest
import torch
import torch.distributed as dist

from tests.gpu.transformer_engine.kernel_checks import on_two_gpus

EXPERTS, TOP_K, WIDTH, MAX_TOKENS = 4, 2, 8, 64


def set_up(group, capacity=None):
    from transformer_engine.pytorch import ep

    ep.ep_bootstrap(group, EXPERTS, MAX_TOKENS, WIDTH, TOP_K, capacity)
    return ep


def inputs():
    """Small integers, on which bfloat16 is exact. The ranks have 5 and 6 tokens."""
    count = 5 + dist.get_rank()
    tokens = torch.randint(-3, 4, (count, WIDTH)).bfloat16().cuda().requires_grad_()
    weights = torch.randint(1, 4, (count, TOP_K)).float().cuda().requires_grad_()
    return tokens, weights, torch.rand(count, EXPERTS).topk(TOP_K).indices.cuda()


@pytest.mark.parametrize(("capacity", "alignment"), [(None, 0), (None, 4), (64, 8)])
@on_two_gpus
def test_tokens_reach_their_experts_and_gradients_return(te, capacity, alignment):
    ep = set_up(dist.group.WORLD, capacity)
    tokens, weights, experts = inputs()
    experts[1] = -1  # A padding token.
    # Each expert multiplies by its number plus one.
    expected = (tokens * (weights * (experts + 1)).sum(1, keepdim=True)).bfloat16()

    buffer = ep.EpBuffer(TOP_K, MAX_TOKENS, WIDTH, EXPERTS // 2, capacity, alignment)
    received, probs, counts = ep.ep_dispatch(buffer, tokens, experts, weights)
    assert not (counts % max(alignment, 1)).any()
    assert len(received) == (capacity or counts.sum())
    is_second = torch.arange(len(received)).cuda() >= counts[0]
    factors = probs * (2 * dist.get_rank() + 1 + is_second)
    outputs = (received * factors[:, None]).bfloat16()
    result = ep.ep_combine(buffer, outputs, num_local_tokens=len(tokens))

    assert torch.equal(result, expected)
    grad = torch.randint(-2, 3, result.shape).to(result)
    ours, theirs = (torch.autograd.grad(it, (tokens, weights), grad) for it in (result, expected))
    assert all(map(torch.equal, ours, theirs))


@on_two_gpus
def test_an_overflow_drops_tokens_and_tells_how_many_came(te):
    ep = set_up(dist.group.WORLD, capacity=4)
    tokens, weights, experts = inputs()
    experts[:] = torch.tensor([0, 2])
    buffer = ep.EpBuffer(TOP_K, MAX_TOKENS, WIDTH, EXPERTS // 2, 4, 0)
    _, _, counts = ep.ep_dispatch(buffer, tokens, experts, weights)
    assert (counts.tolist(), int(buffer.total_recv_tokens)) == ([4, 0], 11)


@on_two_gpus
def test_the_context_must_be_released_before_another_and_before_its_group(te):
    ep = set_up(dist.group.WORLD)
    ep._BOOTSTRAPPED = False  # As if only Python's globals were reset.
    with pytest.raises(RuntimeError, match="without being released"):
        set_up(dist.group.WORLD)
    ep._BOOTSTRAPPED = True
    ep.ep_finalize()

    set_up(group := dist.new_group())
    dist.destroy_process_group(group)
    with pytest.raises(RuntimeError, match="after its communicator"):
        ep.ep_finalize()
