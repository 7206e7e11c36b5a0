"""Compares what a job has left in its folder with what an undisturbed torchrun leaves.

The job must have the same samples, retained checkpoints and TensorBoard points. Until it first
shrinks, it must also have the same bits. After that, its losses and weights may differ three times
as much as torchrun's do between those DP sizes.
"""

import json
import warnings
from collections import Counter, defaultdict
from dataclasses import dataclass

import numpy as np
import torch
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

from tests.e2e.marathon.job import BATCH, END, NODES
from tests.e2e.marathon.stock import reference
from tests.gpu.stock_megatron.results import saved_tensors

EXACT_CURVES = "learning-rate", "batch-size"
ROUNDED_CURVES = "lm loss", "lm loss validation", "grad-norm"
MAX_RATIO = 3
"""How much further from torchrun a shrunken job may be than torchrun on fewer GPUs is."""


@dataclass
class Results:
    samples: dict
    """For (iteration, is_training), the samples of all attempts at it."""
    batches: dict
    """For each iteration, the sorted samples of its last attempt."""
    sizes: dict
    """For each DP size, the first iteration whose last attempt had it."""
    curves: dict
    """For each of TensorBoard's tags, the (step, value) of all its events."""
    checkpoints: dict
    """For each iteration that has one, the bytes of its tensors by name."""
    tracker: int

    @property
    def last_exact(self):
        """The last iteration before the job first shrank."""
        return min((first - 1 for size, first in self.sizes.items() if size < NODES), default=END)


def read_results(job):
    samples = defaultdict(set)
    trained = defaultdict(list)
    last_sizes = {}
    for line in map(json.loads, job.passes.read_text().splitlines()):
        samples[line["iteration"], line["is_training"]].add(line["sample"])
        last_sizes[line["iteration"], line["is_training"]] = line["ranks"]
        if line["is_training"]:
            trained[line["iteration"]].append(line["sample"])
    sizes = {}
    for (iteration, _), size in sorted(last_sizes.items()):
        sizes.setdefault(size, iteration)
    batches = {iteration: sorted(seen[-BATCH:]) for iteration, seen in trained.items()}
    curves = defaultdict(list)
    for path in sorted(job.tensorboard.glob("events.*")):
        for event in LegacyEventFileLoader(str(path)).Load():
            for value in event.summary.value:
                if value.HasField("simple_value"):
                    curves[value.tag].append((event.step, value.simple_value))
    saved = [int(each.name.removeprefix("iter_")) for each in job.checkpoints.glob("iter_*")]
    with warnings.catch_warnings(action="ignore"):
        checkpoints = {each: saved_tensors(job.checkpoints, each) for each in sorted(saved)}
    tracker = int((job.checkpoints / "latest_checkpointed_iteration.txt").read_text())
    return Results(samples, batches, sizes, curves, checkpoints, tracker)


def check_like_torchrun(ours, substitutes):
    """`substitutes` has, for each lost save, the checkpoint that the launcher has named for it."""
    stock = read_results(reference(NODES))
    smaller = [read_results(reference(size)) for size in ours.sizes if size < NODES]
    check_samples(ours, stock)
    check_checkpoints(ours, stock, substitutes)
    check_curves(ours, stock)
    check_bits(ours, stock)
    if smaller:
        check_rounding(ours, stock, smaller)


def check_samples(ours, stock):
    batches = sorted({*ours.samples, *stock.samples})
    wrong = [each for each in batches if ours.samples.get(each) != stock.samples.get(each)]
    assert not wrong, f"These (iteration, is_training) had other samples: {wrong}"
    wrong = [each for each, batch in stock.batches.items() if ours.batches[each] != batch]
    assert not wrong, f"These iterations left out or doubled a sample: {wrong}"


def check_checkpoints(ours, stock, substitutes):
    expected = {
        each if each in ours.checkpoints else substitutes.get(each, each)
        for each in stock.checkpoints
    }
    found = {*ours.checkpoints}
    assert found == expected, f"Checkpoints lacking: {expected - found}, extra: {found - expected}"
    assert ours.tracker == stock.tracker, f"The tracker says {ours.tracker}."
    for iteration, tensors in ours.checkpoints.items():
        lacking = stock.checkpoints[END].keys() - tensors.keys()
        assert not lacking, f"The checkpoint of iteration {iteration} lacks {lacking}."


def check_curves(ours, stock):
    assert all(stock.curves[tag] for tag in EXACT_CURVES + ROUNDED_CURVES)
    for tag, points in stock.curves.items():
        expected = Counter(step for step, _ in points)
        found = Counter(step for step, _ in ours.curves[tag])
        assert found == expected, (
            f"The curve '{tag}' lacks {[*expected - found]}, and has extra {[*found - expected]}."
        )


def check_bits(ours, stock):
    for tag in EXACT_CURVES + ROUNDED_CURVES:
        last = END if tag in EXACT_CURVES else ours.last_exact
        pairs = zip(ours.curves[tag], stock.curves[tag], strict=True)
        wrong = [(one, other) for one, other in pairs if one != other and one[0] <= last]
        assert not wrong, f"The curve '{tag}' has other values than torchrun's: {wrong[:3]}"
    for iteration, tensors in ours.checkpoints.items():
        if iteration <= ours.last_exact and iteration in stock.checkpoints:
            expected = stock.checkpoints[iteration]
            wrong = [name for name in expected if not tensors[name].equal(expected[name])]
            assert not wrong, f"The checkpoint of iteration {iteration} has other bits in {wrong}."
    print(f"The job has torchrun's bits up to iteration {ours.last_exact}.")


def check_rounding(ours, stock, smaller):
    yardsticks = [_distances(each, stock) for each in smaller]
    for name, distance in _distances(ours, stock).items():
        usual = max(each[name] for each in yardsticks)
        text = f"{name}: off by {distance:.2e}, and torchrun on fewer GPUs by {usual:.2e}."
        assert distance <= MAX_RATIO * usual, text
        print(text)


def _distances(results, stock):
    distances = {}
    for tag in ROUNDED_CURVES:
        errors = np.abs(np.array(results.curves[tag]) - np.array(stock.curves[tag]))[:, 1]
        distances[f"Mean of '{tag}'"] = errors.mean()
        if tag == "lm loss":
            distances[f"Worst of '{tag}'"] = errors.max()
    distances["Final weights"] = (_weights(results) - _weights(stock)).abs().mean().item()
    return distances


def _weights(results):
    tensors = results.checkpoints[END]
    weights = [tensors[name] for name in sorted(tensors) if not name.startswith("optimizer")]
    return torch.cat(weights).view(torch.bfloat16).float()
