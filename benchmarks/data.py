"""Compare the data reader's speed with megatron-core's GPTDataset, and measure the wait for data.

    python -m benchmarks.data [--tokens 40000000] [--steps 40]

The first table shows how many tokens per second one core reads from the same files in random order.
The second table shows how long the steps of a job wait for data.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.samples import verdict
from everstep.ntp.layout.ranges import Range
from everstep.trainer.data.own_loop.documents import Documents
from everstep.trainer.data.token_file import open_tokens, write_index
from everstep.trainer.selftest.commands import DEMO_CONFIG, progress, run_everstep, scratch_folder

SEQ_LENGTH = 2048
DOCUMENT_TOKENS = 600
"""Mean length of a document."""
ROUNDS = 5
SHORT_STEP = 0.25
MAX_WAIT = 0.01
"""Target for the wait for data, as a fraction of `SHORT_STEP`."""


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure the speed of reading samples.")
    parser.add_argument("--tokens", type=int, default=40_000_000, help="Size of the dataset.")
    parser.add_argument("--steps", type=int, default=40, help="Steps of the job (default: 40).")
    options = parser.parse_args()
    if options.tokens < 100 * SEQ_LENGTH or options.steps < 2:
        parser.error(f"--tokens must be at least {100 * SEQ_LENGTH}, and --steps at least 2.")
    console = Console()
    with scratch_folder() as scratch:
        prefix = scratch / "set"
        _write(prefix, options.tokens)
        console.print(_speeds(prefix, options.tokens))
        console.print(_waits(prefix, options.steps, scratch / "run"))


def _write(prefix: Path, tokens: int) -> None:
    """Write a dataset of random tokens below 256."""
    random = np.random.default_rng(1)
    lengths = random.exponential(DOCUMENT_TOKENS, tokens // DOCUMENT_TOKENS).astype(np.int32) + 1
    with Path(f"{prefix}.idx").open("wb") as file:
        write_index(file, np.dtype("<u2"), [lengths])
    with Path(f"{prefix}.bin").open("wb") as file:
        file.write(random.integers(0, 256, int(lengths.sum()), np.uint16).data)


def _speeds(prefix: Path, tokens: int) -> Table:
    progress("reading samples")
    file = open_tokens(str(prefix))
    ours = Documents(file, Range(0, len(file.lengths)), SEQ_LENGTH, key=1)
    theirs = _megatron(prefix, ours.samples)
    table = Table(title=f"{tokens / 1e6:.0f} million tokens in samples of {SEQ_LENGTH}, one core")
    for name in ("reader", "million tokens/s", "ratio"):
        table.add_column(name, justify="right")
    count = min(2000, ours.samples)
    base = _rate(lambda number: theirs[number], count)
    for name, rate in (
        ("megatron-core's GPTDataset", base),
        ("everstep", _rate(ours.sample, count)),
    ):
        table.add_row(name, f"{rate / 1e6:.1f}", f"{rate / base:.2f}")
    return table


def _megatron(prefix: Path, samples: int) -> Any:
    """Return megatron-core's GPTDataset for the same files."""
    from megatron.core.datasets.gpt_dataset import GPTDataset, GPTDatasetConfig
    from megatron.core.datasets.indexed_dataset import IndexedDataset
    from megatron.core.datasets.utils import Split

    class Tokenizer:
        """The tokenizer attributes that GPTDatasetConfig requires."""

        vocab_size = 256
        eod = 0
        pad = 0
        unique_identifiers: dict[str, str] = {}  # noqa: RUF012

    config = GPTDatasetConfig(
        random_seed=1,
        sequence_length=SEQ_LENGTH,
        split="1,0,0",
        tokenizer=Tokenizer(),
        reset_position_ids=False,
        reset_attention_mask=False,
        eod_mask_loss=False,
        create_attention_mask=False,
        path_to_cache=str(prefix.parent / "cache"),
    )
    indexed = IndexedDataset(str(prefix))
    documents = np.arange(len(indexed), dtype=np.int32)
    return GPTDataset(indexed, str(prefix), documents, samples, Split.train, config)


def _rate(read: Callable[[int], object], count: int) -> float:
    """Return the tokens per second that `read` delivers."""
    taken = []
    for _ in range(ROUNDS):
        began = time.perf_counter()
        for number in range(count):
            read(number)
        taken.append(time.perf_counter() - began)
    return count * SEQ_LENGTH / median(taken)


def _waits(prefix: Path, steps: int, folder: Path) -> Table:
    """Measure the wait for data in the demo job, whose steps take about a quarter of a second."""
    progress("a job reads the same files")
    overrides = (f"train.steps={steps}", "data.kind=megatron", f"data.path={prefix}")
    run = run_everstep(DEMO_CONFIG, overrides, [], folder)
    waits = [line["data_seconds"] for line in run.steps[1:]]
    table = Table(title=f"Wait for data in {steps - 1} steps")
    for name in ("median, ms", "longest, ms", f"target for a {SHORT_STEP} s step", ""):
        table.add_column(name, justify="right")
    most = SHORT_STEP * MAX_WAIT
    figures = (f"{seconds * 1e3:.3f}" for seconds in (median(waits), max(waits)))
    table.add_row(*figures, f"{most * 1e3:.1f} ms", verdict(median(waits), most))
    return table


if __name__ == "__main__":
    run_main(main)
