"""Compare the step time with and without a reduced-TP replica, at equal work per rank.

    python -m benchmarks.uneven_step [--pairs 3] [--steps 40]

Three replicas at TP4 train twelve samples per step, four each. After one replica loses a slot, the
job trains eleven samples: four, four and three. Every rank then has as much work as before, because
heads, MLP columns and vocabulary are divisible by both four and three. The two jobs alternate, and
each pair of runs gives one ratio of median step times.

With fewer cores than ranks, a step takes as long as the work of all ranks together, and the reduced
job has 11/12 of that work. So the time per unit of work is also printed, and is compared with the
target.
"""

from __future__ import annotations

import argparse
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from everstep.trainer.selftest.commands import DEMO_CONFIG, progress, run_everstep, scratch_folder

TARGET_RATIO = 1.04
LOST_AT_STEP, DROPPED_STEPS = 2, 8
UNIFORM_SAMPLES, REDUCED_SAMPLES = 12, 11
SHAPE = (
    "job=uneven-step",
    "cluster.nodes=3",
    "cluster.devices_per_node=4",
    "parallel.tensor=4",
    "parallel.replicas=3",
    "model.num_attention_heads=12",
    "model.num_query_groups=12",
    "model.kv_channels=16",
    "model.hidden_size=192",
    "model.ffn_hidden_size=768",
    "model.vocab_size=264",
    "train.seq_length=128",
    "train.micro_batch_size=4",
    "train.dtype=float32",
    "train.weights_digest_every=0",
)
LOSS = {
    "at_step": LOST_AT_STEP,
    "phase": "forward",
    "target": {"replica": 2, "slot": 3},
    "kind": "sigkill",
}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure the step time with a reduced-TP replica.")
    parser.add_argument("--pairs", type=int, default=3, help="Runs of each job (default: 3).")
    parser.add_argument("--steps", type=int, default=40, help="Steps per run (default: 40).")
    options = parser.parse_args()
    if options.pairs < 1 or options.steps < DROPPED_STEPS + 2:
        parser.error(f"--pairs must be at least 1, and --steps at least {DROPPED_STEPS + 2}.")
    pairs = []
    with scratch_folder() as scratch:
        for number in range(1, options.pairs + 1):
            seconds = []
            for name, samples, faults in (
                ("uniform", UNIFORM_SAMPLES, []),
                ("reduced", REDUCED_SAMPLES, [LOSS]),
            ):
                progress(f"pair {number} of {options.pairs}: {name}")
                sizes = (f"train.global_batch_size={samples}", f"train.steps={options.steps}")
                folder = scratch / f"{name}{number}"
                run = run_everstep(DEMO_CONFIG, (*SHAPE, *sizes), faults, folder)
                steps = run.steps[DROPPED_STEPS:]
                degrees = [[4], [4], [3 if faults else 4]]
                assert all(step["degrees"] == degrees for step in steps), "Unexpected TP degrees."
                seconds.append(median(float(step["seconds"]) for step in steps))
            pairs.append((seconds[0], seconds[1]))
    _print(pairs)


def _print(pairs: list[tuple[float, float]]) -> None:
    table = Table(title="Step time, three replicas at TP4, eleven or twelve ranks at equal work")
    columns = ("pair", "4/4/4, ms", "4/4/3, ms", "ratio", "per unit of work")
    for name in columns:
        table.add_column(name, justify="right")
    work = REDUCED_SAMPLES / UNIFORM_SAMPLES
    for number, (uniform, reduced) in enumerate(pairs, start=1):
        ratio = reduced / uniform
        figures = (f"{uniform * 1000:.0f}", f"{reduced * 1000:.0f}", f"{ratio:.3f}")
        table.add_row(str(number), *figures, f"{ratio / work:.3f}")
    console = Console()
    console.print(table)
    ratio = median(reduced / uniform for uniform, reduced in pairs) / work
    verdict = "met" if ratio <= TARGET_RATIO else "missed"
    console.print(f"median per unit of work {ratio:.3f}; target <= {TARGET_RATIO}: {verdict}")


if __name__ == "__main__":
    run_main(main)
