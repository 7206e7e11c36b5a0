"""The results of a run of stock Megatron, and the differences between two runs."""

import pickle
import re
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from unittest.mock import patch

import torch
from torch.distributed import checkpoint

from everstep.trainer.tools.emulator.reports import Report
from tests.emulator.trace import Operator

TRACES = "STOCK_RANK_TRACES"
"""Only ranks that have this variable record what they launch, because that is slow."""


@dataclass(frozen=True)
class Step:
    """What Megatron logs for a step, unrounded. Only the last pipeline stage has `losses`.

    Megatron logs the learning rate after its scheduler has advanced.
    """

    losses: dict[str, float]
    grad_norm: float | None
    next_learning_rate: float | None
    loss_scale: float | None


@dataclass(frozen=True, repr=False)
class Rank:
    """One process. Steps count from 1, and tensors are this rank's shards after the last one.

    `traces` has what each call of Megatron's `train_step` launched, and `between` what its logging
    and its save launched afterwards. Both are None unless the run had `traces=True`. `peak_bytes`
    is the most GPU memory that the steps allocated. `flops` are those of all steps of the run, by
    Megatron's count.
    """

    steps: dict[int, Step]
    weights: dict[str, torch.Tensor]
    optimizer_state: dict[str, torch.Tensor]
    traces: dict[int, list[Operator]] | None
    between: dict[int, list[Operator]] | None
    peak_bytes: int
    flops: float


@dataclass(frozen=True)
class Run:
    """`folder` was the working directory, and has the logs. `reports` are the emulator's."""

    folder: Path
    ranks: list[Rank]
    reports: list[Report]

    @property
    def steps(self):
        """Those of the last rank, which writes Megatron's log."""
        return self.ranks[-1].steps

    @property
    def losses(self):
        """For each step, the first value that the script's loss function reports."""
        return [next(iter(step.losses.values())) for step in self.steps.values()]


def write_rank(folder, rank, result):
    torch.save(result, folder / f"rank-{rank}.pt")


def read_run(folder, ranks, reports=()):
    files = (folder / f"rank-{rank}.pt" for rank in range(ranks))
    return Run(folder, [torch.load(each, weights_only=False) for each in files], list(reports))


# Importing Megatron restricts the unpickler, which on Python 3.13 then refuses its own checkpoints.
@patch.object(checkpoint.filesystem, "pickle", pickle)
def saved_tensors(save, iteration):
    """The tensors of one of Megatron's checkpoints, by name."""
    reader = checkpoint.FileSystemReader(save / f"iter_{iteration:07}")
    state = {
        name: torch.zeros(each.size, dtype=each.properties.dtype)
        for name, each in reader.read_metadata().state_dict_metadata.items()
        if isinstance(each, checkpoint.TensorStorageMetadata)
    }
    checkpoint.load(state, storage_reader=reader, no_dist=True)
    # As bytes, since the padding between parameters is NaN.
    return {name: each.flatten().view(torch.uint8) for name, each in state.items()}


def bit_differences(run, other, *, from_step=1):
    """A line for each step from `from_step` on, and each final tensor, that has other bits."""
    found = []
    for rank, (ours, theirs) in enumerate(zip(run.ranks, other.ranks, strict=True)):
        # As texts, a NaN equals itself, and 0.0 differs from -0.0.
        found += [
            f"rank {rank}, step {number}: {one} and {two}"
            for number, one, two in _pairs(ours.steps, theirs.steps)
            if number >= from_step and repr(one) != repr(two)
        ]
        for part in "weights", "optimizer_state":
            found += [
                f"rank {rank}, {part}: {name}"
                for name, one, two in _pairs(getattr(ours, part), getattr(theirs, part))
                if _bits(one) != _bits(two)
            ]
    return found


def trace_differences(run, other, *, from_step=1):
    """A line with the first operator that differs, for each rank and step from `from_step` on."""
    found = []
    for rank, (ours, theirs) in enumerate(zip(run.ranks, other.ranks, strict=True)):
        for number, one, two in _pairs(ours.traces, theirs.traces):
            if number < from_step:
                continue
            for at, (left, right) in enumerate(zip_longest(one or (), two or ())):
                if left != right:
                    found.append(f"rank {rank}, step {number}, operator {at}: {left} and {right}")
                    break
    return found


def reports_beyond(stock, reports):
    """Those of `reports` that the run `stock` did not cause too, on whatever streams."""
    known = set(map(_without_streams, stock.reports))
    return [each for each in reports if _without_streams(each) not in known]


def _without_streams(report):
    return report.kind, re.sub(r"stream \d+", "stream", report.text)


def _pairs(ours, theirs):
    """Each key of either, with both values. One that is missing is None."""
    return [(key, ours.get(key), theirs.get(key)) for key in ours | theirs]


def _bits(tensor):
    if tensor is None:
        return None
    data = tensor.contiguous().flatten().view(torch.uint8)
    return tensor.dtype, tensor.shape, data.numpy().tobytes()
