"""Estimate the throughput that large jobs keep after losing GPUs, and check those estimates.

    python -m benchmarks.cost_of_loss [--seeds 8] [--parts forecast megatron planning real]

In the part *forecast*, GPUs fail at random and are not replaced. The planner recovers, and then
consolidates the failures. Its last plan is simulated pass by pass
(`benchmarks.lib.pipeline_events`), with each rank's work derived here from the model's sizes. A
node holds one TP group of 8. A microbatch is one sequence of 8,192 tokens, and the vocabulary is so
small that the output layer is negligible.

The part *megatron* covers the published layouts of configs/ on Megatron's loop, with reduced and
with dropped replicas, and *planning* times their plans (`benchmarks.lib.megatron_losses`).

In the part *real*, a pipeline of CPU workers loses one worker and then another. All workers share
the cores, so each layer sleeps in proportion to its weights (`benchmarks.lib.waiting_devices`).
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

from rich.console import Console
from rich.table import Table

from benchmarks.lib import megatron_losses
from benchmarks.lib.common import run_main
from benchmarks.lib.pipeline_events import played
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.atoms import KV_GROUP, MLP_COLUMN, QUERY_HEAD
from everstep.ntp.layout.geometry import ReplicaLayout
from everstep.ntp.layout.stages import stage_chunks
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.own_loop.planning.forecast import Plans, plans_after
from everstep.trainer.selftest.commands import DEMO_CONFIG, progress, run_everstep, scratch_folder
from everstep.trainer.views.random_failures import random_coordinates


class Job(NamedTuple):
    """A Llama job at TP8, with `samples` samples per replica and step."""

    name: str
    layers: int
    hidden: int
    ffn: int
    stages: int
    replicas: int
    samples: int

    def config(self, tolerance: float, by_heads: bool) -> RunConfig:
        """Return the job's configuration."""
        model = {"num_layers": self.layers, "hidden_size": self.hidden, "ffn_hidden_size": self.ffn}
        heads = {"num_attention_heads": self.hidden // 128, "num_query_groups": 8}
        grid = {"tensor": 8, "pipeline": self.stages, "replicas": self.replicas}
        batch = {"global_batch_size": self.replicas * self.samples, "batch_tolerance": tolerance}
        return RunConfig.model_validate(
            {
                "cluster": {"nodes": self.stages * self.replicas, "tensor_across_nodes": False},
                "parallel": {**grid, "split_kv_groups": by_heads},
                "model": {**model, **heads, "vocab_size": 256},
                "train": {**batch, "steps": 9, "micro_batch_size": 1, "seq_length": 8192},
            }
        )


JOBS = (
    Job("70B, 8,192 GPUs", 80, 8192, 28672, 8, 128, 32),
    Job("70B, 1,024 GPUs", 80, 8192, 28672, 8, 16, 32),
    Job("405B, 8,192 GPUs", 126, 16384, 53248, 16, 64, 16),
)
SETTINGS = {
    "exact batch": (0.0, False),
    "+ split KV groups": (0.0, True),
    "+ 2% batch tolerance": (0.02, True),
}
REAL = (
    *("cluster.nodes=4", "cluster.devices_per_node=3", "cluster.tensor_across_nodes=false"),
    *("parallel.tensor=3", "parallel.pipeline=2", "parallel.replicas=2"),
    *("model.num_layers=2", "model.hidden_size=64", "model.ffn_hidden_size=200"),
    *("model.num_attention_heads=9", "model.num_query_groups=3", "model.kv_channels=16"),
    *("train.seq_length=4", "train.global_batch_size=12", "train.micro_batch_size=1"),
    *("train.weights_digest_every=0", "train.steps=24"),
)
LAYERS_WAIT = ("-c", "from benchmarks.lib.waiting_devices import main; main(in_layers=True)")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Estimate the throughput after losing GPUs.")
    parser.add_argument("--seeds", type=int, default=8, help="Random draws per row (default: 8).")
    parts = ("forecast", "megatron", "planning", "real")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    options = parser.parse_args()
    for job in JOBS if "forecast" in options.parts else ():
        Console().print(_forecasts(job, options.seeds))
    for published in megatron_losses.JOBS if "megatron" in options.parts else ():
        Console().print(megatron_losses.forecasts(published, options.seeds))
    if "planning" in options.parts:
        Console().print(megatron_losses.planning_times())
    if "real" in options.parts:
        table = Table(
            "TP degrees", "estimated", "measured", "error (target 5%)", title="Throughput"
        )
        with scratch_folder() as scratch:
            for row in _real(scratch):
                table.add_row(*row)
        Console().print(table)


def played_rate(config: RunConfig, plan: Plan) -> float:
    """Return the simulated samples per unit of time of a dense, gated GPT under `plan`."""
    train, chunks = config.train, config.parallel.virtual_pipeline
    shares = zip(plan.layout.replicas, plan.batch_split, strict=True)
    times = (
        played(_paces(config, replica), n, train.micro_batch_size, chunks) for replica, n in shares
    )
    return sum(plan.batch_split) / max(times)


def _paces(config: RunConfig, replica: ReplicaLayout) -> tuple[float, ...]:
    model, parallel = config.model, config.parallel
    assert model.hidden_size and model.num_attention_heads and model.num_layers
    # For each axis, the largest fraction that one slot owns.
    most = {
        axis.axis: max(sum(map(len, owned)) for owned in axis.owned) / axis.atoms
        for axis in replica.shards.axes
    }
    queries = model.num_attention_heads * model.head_channels
    keys = model.query_groups * model.head_channels
    attention = 2 * model.hidden_size * (queries + keys) + config.train.seq_length * queries
    layer = attention * (most.get(KV_GROUP) or most[QUERY_HEAD])
    layer += 3 * model.hidden_size * model.ffn_size * most[MLP_COLUMN]
    grid = model.num_layers, parallel.pipeline
    stages = (stage_chunks(*grid, n, parallel.virtual_pipeline) for n in range(parallel.pipeline))
    return tuple(layer * sum(chunk.layers for chunk in chunks) for chunks in stages)


def _forecasts(job: Job, seeds: int) -> Table:
    title = f"{job.name}: % of full throughput, estimated (simulated)"
    table, worst = Table("GPUs lost", "ideal", "before consolidating", *SETTINGS, title=title), 0.0
    devices = 8 * job.stages * job.replicas
    for lost in (1, round(0.002 * devices), round(0.004 * devices)):
        progress(f"{job.name}: {lost} lost")
        cells = [f"{lost}", f"{100 * (1 - lost / devices):.2f}"]
        for number, settings in enumerate(SETTINGS.values()):
            config = job.config(*settings)
            shape, everyone = job_shape(config), cluster_devices(config)
            found = (
                plans_after(shape, everyone, random_coordinates(shape, lost, n))
                for n in range(seeds)
            )
            draws = [result for result in found if isinstance(result, Plans)]
            full = played_rate(config, draws[0].before)
            for plans in ([d.after for d in draws], [d.consolidated for d in draws])[
                bool(number) :
            ]:
                pairs = [(plan.throughput, played_rate(config, plan) / full) for plan in plans]
                worst = max(worst, *(abs(ours / true - 1) for ours, true in pairs))
                ours, true = (100 * mean(values) for values in zip(*pairs, strict=True))
                cells.append(f"{ours:.2f} ({true:.2f})")
        table.add_row(*cells)
    table.caption = f"The largest error of an estimate is {worst:.2%} (target 1%)."
    return table


def _real(scratch: Path) -> Iterator[tuple[str, ...]]:
    losses: list[dict[str, Any]] = [
        {"at_step": step, "kind": "sigkill", "target": {"replica": n, "stage": n, "slot": 1}}
        for n, step in enumerate((4, 8))
    ]
    progress("Running a job of 12 workers, which takes two minutes.")
    run = run_everstep(DEMO_CONFIG, REAL, losses, scratch / "run", program=LAYERS_WAIT)
    full = 0.0
    for plan in (event for event in run.journal if event["event"] == "plan"):
        steps = [step for step in run.steps if step["generation"] == plan["generation"]][1:]
        if steps:
            seconds = median(step["seconds"] for step in steps)
            kept, full = (full or seconds) / seconds, full or seconds
            degrees = "+".join(f"TP{stages[0]}" for stages in plan["degrees"])
            figures = plan["throughput"], kept, abs(plan["throughput"] / kept - 1)
            yield degrees, *(f"{value:.1%}" for value in figures)


if __name__ == "__main__":
    run_main(main)
