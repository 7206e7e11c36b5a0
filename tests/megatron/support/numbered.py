"""Jobs that record their samples, and their comparison with stock Megatron's."""

import json
import re
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from tests.gpu.stock_megatron.jobs import SMALL
from tests.gpu.stock_megatron.oracle import run_stock
from tests.megatron.support import PROGRAMS

SCRIPT, WRAPPER = PROGRAMS / "pretrain_numbered.py", PROGRAMS / "on_fewer_replicas.py"
FORKED = PROGRAMS / "pretrain_forked.py"
# Dropout is on. A large epsilon keeps Adam from hiding a wrong scale of the gradient, and from
# amplifying the rounding errors of gradients that should be zero.
FLAGS = f"""{SMALL} --adam-eps 1e-3 --train-iters 3
--lr-warmup-iters 1 --eval-interval 2"""
NOT_COMPARED = ("elapsed time", "throughput")


@dataclass(frozen=True)
class Job:
    """By default, 3 replicas with 3 microbatches each become 2 that have 5 and 4."""

    flags: str
    full: int = 3
    fewer: int = 2
    batch: str = "--global-batch-size 18"
    script: Path = SCRIPT

    def run_full(self, folder, *more):
        flags = FLAGS.replace("--global-batch-size 8", self.batch), self.flags, *more
        return run_stock(
            folder, *flags, script=self.script, ranks=self.full, transformer_engine=True
        )

    def run_fewer(self, folder, *more, **environment):
        flags = FLAGS.replace("--global-batch-size 8", self.batch), self.flags, *more
        return run_stock(
            folder,
            *(self.full, self.script, *flags),
            script=WRAPPER,
            ranks=self.fewer,
            transformer_engine=True,
            with_everstep=True,
            environment=environment,
        )


def samples(run):
    """The microbatches of each step of training, validation and test, without repetitions."""
    steps = defaultdict(set)
    for file in run.folder.glob("samples-*.jsonl"):
        for counters, numbers in map(json.loads, file.read_text().splitlines()):
            steps[tuple(counters)].add(tuple(numbers))
    return steps


def seen_by_script(run):
    """How often `forward_step` has seen each microbatch of each step, on all ranks together."""
    files = run.folder.glob("samples-*.jsonl")
    return Counter(line for file in files for line in file.read_text().splitlines())


def logged(run):
    """The numbers in Megatron's log lines for iterations and evaluations, by line and name."""
    text = (run.folder / f"rank-{len(run.ranks) - 1}.log").read_text()
    lines = re.findall(r"(iteration +\d+/|validation loss at [^|]*|end of training)(.*\|)", text)
    return {
        (" ".join(line.split()), name): float(value)
        for line, rest in lines
        for name, value in re.findall(r"\| ([^|:]+): +(\S+) (?=\|)", rest)
        if not name.startswith(NOT_COMPARED) and "PPL" not in name
    }


def differences(full, fewer, tolerance=1e-5):
    """What is not as in the `full` run, in the steps that `fewer` has run."""
    found = []
    theirs, ours = samples(full), samples(fewer)
    found += [f"samples after {step}" for step in ours if ours[step] != theirs[step]]
    theirs, ours = logged(full), logged(fewer)
    for key, value in ours.items():
        # The log has three decimals of the norm. It is compared in full below.
        if key[1] != "grad norm" and value != pytest.approx(theirs[key], abs=tolerance, rel=1e-9):
            found.append(f"{key}: {value}, not {theirs[key]}")
    for number, step in fewer.steps.items():
        norm = full.steps[number].grad_norm  # A step that overflows has none.
        if step.grad_norm != (norm and pytest.approx(norm, rel=tolerance)):
            found.append(f"gradient norm of step {number}: {step.grad_norm}, not {norm}")
    # The first rank and the last have the same place in the model, however many replicas there are.
    for rank in 0, -1:
        for name, weight in full.ranks[rank].weights.items():
            if not torch.allclose(fewer.ranks[rank].weights[name], weight, atol=tolerance, rtol=0):
                found.append(name)
    return found


def assert_same_training(full, fewer, tolerance=1e-5):
    assert len(samples(full)) >= len(full.steps) + 2, "there is a validation and a test"
    assert seen_by_script(fewer) == seen_by_script(full)
    assert logged(fewer).keys() == logged(full).keys()
    assert differences(full, fewer, tolerance) == []
