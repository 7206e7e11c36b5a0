r"""Simulate everstep and its alternatives on the same failures, for the README and the manual.

    python -m benchmarks.goodput [--models llama] [--gpus 2048] [--set megatron.warm_up=script]

This is `everstep simulate --estimate` for each job, size, batch rule and cluster, with failures
that vary less between seeds (`benchmarks.lib.stratified`). Each cell has the paid goodput, which
counts the spares, and the best number of spare nodes. The README's rows are in the last table.
In its first row, the replica with six stages needs an estimated 73 of a GPU's 80 GiB, and the
others up to 78, where the healthy job needs 70.

This draws the manual's plot:

    python -m benchmarks.goodput --models llama-3.1-70b --gpus 256 2048 16384 \
        --plot docs/goodput.svg

Llama 70B has NVIDIA's layout for H100s (TP4 x PP8, five virtual stages), and its batch grows with
its size. The mixtures of experts are Megatron Bridge's FP8 recipes, resized. The effect of a free
batch on training is not counted. On the owned and the rented cluster, nodes join the running job,
as on Kubernetes. Some results need explaining:

- On the owned cluster, nearly 2% of the nodes are under repair, so no policy can exceed 98.2%.
- Dropping replicas pays nothing for snapshots, repeats no steps, and runs no script again.
- On 131,072 GPUs, a free batch costs everstep goodput, since any small gain keeps ranks on a node
  that must drain.
- In racks, EP32 and EP64 leave two of the 18 trays over. They cost 11.1 points, and are spares for
  every policy.
- On 16,384 GPUs with slow repairs, everstep loses 2.2 points to spares and missing GPUs, and 1.6 to
  recoveries of nearly three minutes each. Even free connections would give only 96.2%, because a
  failure also costs its detection, the script's set-up, the repeated iterations and, for about one
  in four, new processes for all ranks.
- With slow repairs, the mixtures of experts on 1,024 GPUs or more lead NVRx by 0.7 to 1.7 points.
  Qwen3-235B cannot shrink on 256 GPUs, so all three launchers reach 91.9% there.
- `megatron.warm_up=script` is left out. With it, pipeline stages compile side by side, which takes
  DeepSeek-V3 on 1,024 H100s from 95.5% to 95.9% under Slurm.

NVRx has node-local checkpoints at the best interval, and like everstep saves to shared storage
every 30 minutes. torchrun saves there at the best interval. A free batch is
`train.batch_tolerance=0.5`. Under Slurm, a new node comes five minutes after a failure. NVRx takes
it from a job array, and everstep asks for a single node, and has `slurm.requeue_to_grow` for broken
GPUs. For another job, that is `everstep simulate --time-limit 3.825 --repair-hours 0.0833
--requeue-to-grow`.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.lib.common import ROOT, run_main
from benchmarks.lib.stratified import Stratified
from everstep.trainer.config.file import load
from everstep.trainer.tools.selftest.commands import progress
from everstep.trainer.tools.simulation.answers import margin
from everstep.trainer.tools.simulation.failures import DAY, HOUR, PRESETS, Poisson
from everstep.trainer.tools.simulation.from_job import scenario_of
from everstep.trainer.tools.simulation.scenario import Policy, Scenario
from everstep.trainer.tools.simulation.spares import Trials

CLUSTERS = {
    "owned": PRESETS["llama3"],
    "rented": PRESETS["llama3"].repaired_in(1),
    "slurm": PRESETS["llama3"].repaired_in(5 / 60),
}
CLUSTER_TITLES = {
    "owned": "Repairs take 5.5 days",
    "rented": "A new node in an hour",
    "slurm": "Slurm, with a four-hour limit",
}
TIME_LIMIT = 4 * HOUR - 630
"""Every launcher saves as long before the manual's limit as everstep does by default."""
MAX_SLURM_GPUS = 16_384
MAX_SLURM_DAYS = 365
"""A small job has many allocations for each failure, which take long to simulate and never vary."""
ROWS = {
    "exact": {
        "everstep": Policy.MEGATRON,
        "NVRx": Policy.NVRX,
        "torchrun": Policy.TORCHRUN,
    },
    "free": {
        "everstep": Policy.MEGATRON,
        "Restart on the healthy nodes": Policy.RESTART,
        "Drop replicas": Policy.DROP,
        "Drop replicas, ideal stalls": Policy.IDEAL_DROP,
    },
}
"""The policies that compete under each rule for the global batch."""
SETTINGS = {"exact": (), "free": ("train.batch_tolerance=0.5",)}
SEARCH_SEEDS = 6
"""The most seeds with which the best number of spares is sought."""
MAX_RECIPE_BATCH = 16_384
"""The batch of a recipe grows with the job only up to so many samples."""


class Model(NamedTuple):
    """A job file, its GPUs, and the sizes and batch rules at which it is simulated."""

    file: Path
    sizes: tuple[int, ...]
    batches: tuple[str, ...] = tuple(ROWS)
    domain: int | None = None
    gpu_memory: int = 80


RECIPES = ROOT / "benchmarks/recipe_jobs"


def _on_h100(name: str, *sizes: int) -> Model:
    return Model(RECIPES / f"{name}-h100.yaml", sizes, batches=("exact",))


def _on_nvl72(name: str, *sizes: int) -> Model:
    file = RECIPES / f"{name}-nvl72.yaml"
    return Model(file, sizes, batches=("exact",), domain=72, gpu_memory=186)


SIZES = 256, 1024, 2048, 4096, 16_384, 131_072
LLAMA_70B = Model(ROOT / "configs/llama-3.1-70b.yaml", SIZES)
MODELS = (
    Model(ROOT / "configs/llama-3.1-8b.yaml", (64,)),
    LLAMA_70B,
    _on_h100("qwen3-30b", 64, 1024),
    _on_h100("qwen3-235b", 256, 4096),
    _on_h100("deepseek-v3", 1024, 8192),
    _on_nvl72("qwen3-30b", 64),
    _on_nvl72("qwen3-235b", 256, 4096),
    _on_nvl72("deepseek-v3", 2048, 8192),
)


class Cell(NamedTuple):
    """A policy's paid goodput in % for each seed, with its best number of spare nodes."""

    goodputs: list[float]
    spares: int


Column = dict[tuple[str, str], Cell]
"""The cells of one size, by batch rule and name."""


def main() -> None:
    """Simulate and print."""
    parser = argparse.ArgumentParser(description="Simulate the README's table of goodput.")
    parser.add_argument("--models", default="", help="Only the jobs with this in their name.")
    parser.add_argument("--gpus", type=int, nargs="+", help="Other sizes than each job's own.")
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS)
    parser.add_argument("--job", type=Path, help="Another job file, which is resized to --gpus.")
    parser.add_argument("--set", action="append", default=[], help="Change a setting of the job.")
    parser.add_argument("--restart", type=float, help="Scale all restarts, as in --cost restart=S.")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--failures", type=int, default=1000, help="The failures of each seed.")
    parser.add_argument("--plot", type=Path, help="Draw the last table into this .svg or .png.")
    options = parser.parse_args()
    if min(*options.gpus or (), options.failures, options.seeds - 1) < 1:
        parser.error("--gpus and --failures must be at least 1, and --seeds at least 2.")
    models = [model for model in MODELS if options.models in model.file.stem]
    if not models:
        parser.error(f"--models matches none of {', '.join(it.file.stem for it in MODELS)}.")
    if options.plot and len(models) > 1 and not options.job:
        parser.error("--plot draws one job. Choose it with --models or --job.")
    summary: dict[tuple[str, int], dict[str, Column]] = {}
    for model in [Model(options.job, SIZES)] if options.job else models:
        for cluster in options.clusters or CLUSTERS:
            try:
                by_size = _columns(model, cluster, options)
            except ValueError as error:
                parser.error(str(error))
            print_table(_table(f"{model.file.stem}, {cluster}", by_size))
            for gpus, column in by_size.items():
                summary.setdefault((model.file.stem, gpus), {})[cluster] = column
    print_table(_summary(summary))
    if options.plot:
        draw({gpus: columns for (_, gpus), columns in summary.items()}, options.plot)


def _columns(model: Model, cluster: str, options: argparse.Namespace) -> dict[int, Column]:
    is_slurm = cluster == "slurm"
    sizes = options.gpus or [n for n in model.sizes if n <= MAX_SLURM_GPUS or not is_slurm]
    columns: dict[int, Column] = {}
    for gpus, batch in product(sizes, ("exact",) if is_slurm else model.batches):
        progress(f"{model.file.stem} on {gpus:,} GPUs, {cluster}, {batch} batch")
        job = load_job(model, *SETTINGS[batch], *options.set)
        job = on_cluster(job, gpus, CLUSTERS[cluster], options.failures)
        if options.restart is not None:
            job = replace(job, costs={**job.costs, "restart": options.restart})
        if model.file.parent == RECIPES:
            job = _with_batch(job, min(MAX_RECIPE_BATCH, job.shape.global_batch_size))
        # Whether spares run out depends on how long repairs overlap, which varies the most.
        seeds = range(options.seeds * (8 if (cluster, batch) == ("owned", "exact") else 1))
        cells = _under_slurm(job, seeds) if is_slurm else _cells(job, ROWS[batch], seeds)
        column = columns.setdefault(job.shape.workers, {})
        column |= {(batch, name): cell for name, cell in cells.items()}
    return columns


@cache
def load_job(model: Model, *settings: str) -> Scenario:
    """Return the scenario of a job file, at its own size."""
    config = load(model.file, settings)
    job = scenario_of(config, 0, model.domain, model.gpu_memory, planner=False)
    # No single --save-interval suits every size, so torchrun saves at the best interval instead.
    return replace(job, torchrun_interval=None)


def on_cluster(job: Scenario, gpus: int, source: Poisson, failures: int) -> Scenario:
    """Return the job on about `gpus` GPUs, for as long as it takes to have so many failures."""
    shape, together = job.shape, job.shape.megatron.replicas_together
    job = job.resized(together * max(1, gpus // (shape.tensor * shape.stages * together)))
    job = replace(job, failures=Stratified(source.rate, source.causes, first_spare=job.nodes))
    return replace(job, days=failures * job.between_failures / DAY)


def _with_batch(job: Scenario, samples: int) -> Scenario:
    step = job.all_costs.step * samples / job.shape.global_batch_size
    shape = replace(job.shape, global_batch_size=samples)
    return replace(job, shape=shape, costs={**job.costs, "step": step})


def with_batch_script(job: Scenario) -> Scenario:
    """Return the job as the batch script of docs/slurm.md runs it."""
    days = min(job.days, MAX_SLURM_DAYS)
    return replace(job, days=days, time_limit=TIME_LIMIT, requeue_to_grow=True, fixed_nodes=True)


def _under_slurm(job: Scenario, seeds: Sequence[int]) -> dict[str, Cell]:
    job = with_batch_script(job)
    variants = {
        "everstep as a job array": replace(job, job_array=True),
        "everstep without requeue_to_grow": replace(job, requeue_to_grow=False),
    }
    cells = _cells(job, ROWS["exact"], seeds)
    for name, variant in variants.items():
        cells |= _cells(variant, {name: Policy.MEGATRON}, seeds)
    return cells


def _cells(job: Scenario, policies: dict[str, Policy], seeds: Sequence[int]) -> dict[str, Cell]:
    search = trials = Trials(job, seeds[:SEARCH_SEEDS], "", lambda _, seeds: seeds)
    if len(seeds) > SEARCH_SEEDS:
        trials = Trials(job, seeds, "", lambda _, seeds: seeds)
    cells = {}
    for name, policy in policies.items():
        spares = search.best_spares(policy)
        runs = trials.runs(policy, spares)
        paid = [100 * run.goodput * trials.paid_share(spares) for run in runs]
        cells[name] = Cell(paid, spares)
    return cells


def _table(title: str, by_size: dict[int, Column]) -> Iterator[Sequence[str]]:
    """Yield the rows of goodput, and then everstep's leads with their 95 % intervals."""
    yield title, "Batch", *(f"{gpus:,}" for gpus in by_size)
    columns = list(by_size.values())
    for batch, name in columns[0]:
        cells = (column[batch, name] for column in columns)
        yield name, batch, *(f"{fmean(cell.goodputs):.1f} ({cell.spares})" for cell in cells)
    for batch, name in columns[0]:
        if name in ROWS[batch] and name != "everstep":
            leads = (_lead(column[batch, "everstep"], column[batch, name]) for column in columns)
            yield f"everstep minus {name}", batch, *leads


def _summary(jobs: dict[tuple[str, int], dict[str, Column]]) -> Iterator[Sequence[str]]:
    """Yield a row for each job and size, with the policies that keep the batch exact."""

    def text(column: Column) -> str:
        return " / ".join(f"{fmean(column['exact', name].goodputs):.1f}" for name in ROWS["exact"])

    yield " / ".join(ROWS["exact"]), "GPUs", *CLUSTERS
    for (name, gpus), columns in jobs.items():
        yield name, f"{gpus:,}", *(text(columns[it]) if it in columns else "" for it in CLUSTERS)


def draw(sizes: dict[int, dict[str, Column]], path: Path) -> None:
    """Plot the launchers that keep the batch exact, with a panel for each cluster.

    Each has a row of its own at every size, because their lines would cover each other.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    clusters = [name for name in CLUSTERS if any(name in columns for columns in sizes.values())]
    figure = Figure(figsize=(1 + 2.6 * len(clusters), 1.3 + 0.8 * len(sizes)), layout="constrained")
    (panels,) = figure.subplots(1, len(clusters), sharex=True, sharey=True, squeeze=False)
    for axes, cluster in zip(panels, clusters, strict=True):
        columns = {row: it[cluster] for row, it in enumerate(sizes.values()) if cluster in it}
        for name, marker, shift in zip(ROWS["exact"], "os^", (-0.26, 0, 0.26), strict=True):
            rows = [row + shift for row in columns]
            means = [fmean(column["exact", name].goodputs) for column in columns.values()]
            axes.plot(means, rows, marker, label=name)
            for point in zip(means, rows, strict=True):
                place = {"textcoords": "offset points", "ha": "right", "va": "center"}
                axes.annotate(f"{point[0]:.1f}", point, (-6, 0), fontsize=9, **place)
        for row in range(1, len(sizes)):
            axes.axhline(row - 0.5, color="lightgray", linewidth=0.8)
        axes.set_title(CLUSTER_TITLES[cluster], fontsize=10)
        axes.margins(x=0.25)
    panels[0].set_xlim(right=100.5)
    panels[0].set_ylim(len(sizes) - 0.5, -0.5)
    panels[0].set_yticks(range(len(sizes)), [f"{gpus:,} GPUs" for gpus in sizes])
    figure.supxlabel("simulated paid goodput, %", fontsize=10)
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=3)
    # With a fixed salt and no date, the same result gives the same file.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "everstep"}):
        figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)


def print_table(rows: Iterable[Sequence[str]]) -> None:
    """Print a header and its rows as Markdown."""
    header, *body = rows
    lines = (f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *body))
    print("", *lines, sep="\n", flush=True)


def _lead(ours: Cell, theirs: Cell) -> str:
    leads = [a - b for a, b in zip(ours.goodputs, theirs.goodputs, strict=True)]
    return f"{fmean(leads):+.2f}±{margin(leads):.2f}"


if __name__ == "__main__":
    run_main(main)
