"""Compares an FP8 job with the spread between runs of stock Megatron."""

import torch

from tests.gpu.stock_megatron import results

MARGIN = 3
"""The tolerance, as a multiple of the difference between two stock runs, which is itself noisy."""


def differences(losses, norms, weights, stock, names):
    """The largest differences from `stock` in loss and gradient norm, and the weights' distance."""
    steps, theirs = stock.steps.values(), stock.ranks[0].weights
    apart = torch.cat([(weights[name].float() - theirs[name].float()).flatten() for name in names])
    return {
        "loss": max(abs(a - b) for a, b in zip(losses, stock.losses, strict=True)),
        "norm": max(abs(a / b.grad_norm - 1) for a, b in zip(norms, steps, strict=True)),
        "weights": apart.norm().item(),
    }


def check_within_noise(job, stock, *other_layouts):
    """Assert that the job is at most `MARGIN` times as far from `stock` as other stock runs are."""
    assert job.run.summary["outcome"] == "completed", job.run.output
    unsharded = [
        name
        for name, weight in stock.ranks[0].weights.items()
        if all(run.ranks[0].weights[name].shape == weight.shape for run in other_layouts)
    ]
    spreads = []
    for run in other_layouts:
        norms = [step.grad_norm for step in run.steps.values()]
        spreads.append(differences(run.losses, norms, run.ranks[0].weights, stock, unsharded))
    noise = {key: max(each[key] for each in spreads) for key in spreads[0]}
    losses, norms = ([line[key] for line in job.run.steps] for key in ("loss", "grad_norm"))
    found = differences(losses, norms, job.ranks.ranks[0].weights, stock, unsharded)
    print(f"Between stock runs: {noise}\nWith a guest: {found}")
    assert all(found[key] <= MARGIN * noise[key] for key in noise)
    assert not results.reports_beyond(stock, job.reports)
