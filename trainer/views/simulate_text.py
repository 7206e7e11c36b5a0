"""The results of `everstep simulate` as tables and as a plot."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean

from rich.console import RenderableType, group
from rich.table import Column, Table
from rich.text import Text

from everstep.elastic.planning.explain import few
from everstep.elastic.simulation.answers import Answer, Comparison
from everstep.elastic.simulation.costs import SOURCES
from everstep.elastic.simulation.engine import LOSSES
from everstep.elastic.simulation.failures import Scope, Trace
from everstep.elastic.simulation.layouts import Layout
from everstep.elastic.simulation.scenario import Batch, Policy, Scenario
from everstep.elastic.simulation.verify import Check, agree
from everstep.health.formatting import duration
from everstep.trainer.views.plan_text import row_table

NAMES = {
    Policy.EVERSTEP: "everstep's loop",
    Policy.MEGATRON: "everstep on Megatron's loop",
    Policy.DROP: "drop the replica",
    Policy.RESTART: "restart",
}


@group()
def render(
    job: str, scenario: Scenario, found: Answer, assumed: Mapping[str, str]
) -> Iterator[RenderableType]:
    """Yield the tables of results, followed by the assumptions."""
    yield Text(f"{job}: {found.gpus:,} GPUs for {found.days:g} days, simulated", style="bold")
    table, own = _table("% of the wall time", found.policies), found.policies.values()
    table.add_row("goodput", *_goodputs(found.policies), style="bold", end_section=True)
    for cause, words in LOSSES.items():
        table.add_row(f"lost to {words}", *(f"{100 * result.lost[cause]:.2f}" for result in own))
    table.add_section()
    table.add_row("interruptions", *(f"{result.interruptions:,.0f}" for result in own))
    table.add_row("checkpoint interval", *(duration(result.checkpoint_interval) for result in own))
    for unit, saved in (("GPU-hours", found.gpu_hours_saved), ("dollars", found.dollars_saved)):
        table.add_row(f"{unit} saved over restart", *(f"{value:,.0f}" for value in saved.values()))
    spares = ("not reached" if n is None else f"{n}" for n in found.least_spares.values())
    table.add_row(f"spare nodes for {100 * found.target:g} % goodput", *spares)
    yield table
    if scenario.batch is Batch.SHRINK:
        yield Text(
            "The drop and restart policies shrink the global batch while replicas are missing. The "
            "effect on training is not counted as a cost. To keep the batch, use --batch keep."
        )
    yield from (Text(f"{NAMES[key]} cannot run: {why}") for key, why in found.cannot_run.items())
    for title, sweep in (("single-GPU share", found.by_share), ("GPUs", found.by_size)):
        table = _table(f"goodput by {title}", NAMES)
        for key, comparison in sweep.items():
            table.add_row(f"{key:,}", *_goodputs(comparison, NAMES))
        yield from [table] if sweep else []
    for policy, rivals in found.wins.items():
        for rival, sizes in rivals.items():
            gain = f'{NAMES[policy]} gains nothing over "{NAMES[rival]}"'
            wins = ", ".join(f"{size:,}" for size in sizes)
            where = (
                f"below {sizes[0]:,} GPUs. It wins at {wins}" if sizes else "at any of these sizes"
            )
            yield Text(f"{gain} {where}.")
    yield Text("\nAssumptions", style="bold")
    yield row_table(assumed.items())


def _table(corner: str, policies: Collection[Policy]) -> Table:
    return Table(corner, *(Column(NAMES[policy], justify="right") for policy in policies))


def _goodputs(found: Comparison, policies: Collection[Policy] = ()) -> Iterator[str]:
    for result in map(found.get, policies or found):
        yield (
            f"{100 * result.goodput:.1f} ± {100 * result.margin:.1f}" if result else "does not fit"
        )


def assumptions(scenario: Scenario, found: Answer, given: dict[str, str]) -> dict[str, str]:
    """Return the assumptions of `everstep simulate` as text, by label.

    `given` maps each cost that overrides a default, such as the restart time, to its source.
    """
    shape, source, share = scenario.shape, scenario.failures, scenario.single_gpu_share
    drawn = "independent"
    if isinstance(source, Trace):
        drawn = "replayed" if source.replayed else "resampled, with bursts of the trace's size"
    across = (
        "may span domains at no cost" if shape.rules.tensor_across_nodes else "stay in a domain"
    )
    layouts = "come from the real planner" if scenario.asks_planner else "are estimated"
    tolerance = (scenario.on_everstep or shape).batch_tolerance
    return {
        "job": f"TP{shape.tensor} x PP{shape.stages} x {shape.replicas} replicas, and "
        f"{scenario.spares} spare GPUs. The batch and the spares grow with the size.",
        "cluster": f"A node has {scenario.node} GPUs and a domain {scenario.domain}. TP groups "
        f"{across}. The state may take {shape.rules.device_memory_bytes / 1e9:g} GB of a GPU.",
        "failures": f"{source.rate:.3g} per 1,000 node-days, {drawn}. "
        f"{source.share(Scope.GPU) if share is None else share:.0%} take one GPU, "
        f"{source.share(Scope.JOB):.0%} end every rank, and the others take nodes.",
        "source": source.source,
        "batch": f"The drop and restart policies follow --batch {scenario.batch}. everstep's loop "
        f"may defer {tolerance:.0%} of the batch (train.batch_tolerance). "
        "Megatron's loop keeps the batch.",
        "drop policy": "It works like torchft, but is not charged for slower steps or for a full "
        "optimizer state in each replica. The healthy nodes of dropped replicas form new replicas.",
        "restart policy": "It works like Megatron with nvidia-resiliency-ext. In-job restarts and "
        "asynchronous saves can cancel everstep's gain, so give your own times with --cost.",
        "repairs": "The other GPUs of a node remain usable until its failed GPU is back.",
        "layouts": f"Layouts {layouts}. "
        "Above 512 GPUs, other sizes and the spares are estimated. --verify prints the error.",
        "goodput": "Goodput is the time that stock Megatron needs for the kept steps at full "
        "speed, divided by the wall time. Results are the mean and 95 % interval of "
        f"{found.seeds} seeds. A GPU-hour costs ${found.price:g}.",
    } | {
        name: f"{value:.3g}{' s' * ('ratio' not in name)}: {(SOURCES | given)[name]}"
        for name, value in scenario.all_costs._asdict().items()
    }


def verdict(checks: Sequence[Check]) -> Iterator[str]:
    """Yield the output of --verify, which compares the simulation with the real planner.

    For each training loop, it lists the layouts that differ, and the error of the throughput
    estimate for large jobs.
    """

    def words(layout: Layout) -> str:
        degrees = " + ".join(f"{count} x TP{degree}" for degree, count in layout.degrees)
        return f"{degrees} at {layout.throughput:.2%}" if degrees else "no replica"

    for loop in dict.fromkeys(check.loop for check in checks):
        own = [check for check in checks if check.loop is loop]
        wrong = [check for check in own if not agree(check.simulated, check.planned)]
        for _, lost, planned, simulated, _ in wrong:
            state = f"without the GPUs {', '.join(few(map(str, sorted(lost))))}"
            yield f"{state}: simulated {words(simulated)}, but planned {words(planned)}"
        yield f"{NAMES[loop]}: {len(own) - len(wrong)} of {len(own)} layouts are the real planner's"
        errors = [100 * (check.estimated.throughput - check.planned.throughput) for check in own]
        same = sum(agree(check.estimated, check.planned) for check in own)
        yield (
            f"  The estimate for large jobs agrees in {same}. Its throughput is off by "
            f"{fmean(errors):+.2f} points on average ({min(errors):+.2f} to {max(errors):+.2f})."
        )


def draw(sizes: Mapping[int, Comparison], path: Path, title: str) -> None:
    """Plot goodput against the size of the job, with its 95 % interval."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    axes = (figure := Figure(figsize=(7, 4), layout="constrained")).subplots()
    for (policy, name), marker in zip(NAMES.items(), "os^x", strict=True):
        own = {gpus: point[policy] for gpus, point in sizes.items() if policy in point}
        means = [100 * point.goodput for point in own.values()]
        margins = [100 * point.margin for point in own.values()]
        axes.errorbar(list(own), means, margins, label=name, marker=marker, capsize=2)
    axes.set(xscale="log", xlabel="GPUs", ylabel="goodput, %", title=f"{title} (simulated)")
    axes.set_xticks(list(sizes), [f"{gpus:,}" for gpus in sizes], rotation=45)
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    axes.legend()
    # With a fixed salt and no date, the same result gives the same file.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "everstep"}):
        figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)
