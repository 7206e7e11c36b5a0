"""The results of `everstep simulate` as tables and as a plot."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from statistics import fmean

from rich.console import Group, RenderableType, group
from rich.table import Column, Table
from rich.text import Text

from everstep.elastic.planning.explain import few
from everstep.health.formatting import counted, duration
from everstep.trainer.tools.simulation.answers import Answer, Comparison, Summary
from everstep.trainer.tools.simulation.costs import LOW_OVERHEAD, SOURCES, UNITLESS
from everstep.trainer.tools.simulation.engine import LOSSES
from everstep.trainer.tools.simulation.failures import Scope, Trace
from everstep.trainer.tools.simulation.layouts import Layout
from everstep.trainer.tools.simulation.scenario import TOLERANCE, Batch, Policy, Scenario
from everstep.trainer.tools.simulation.verify import Check, agree
from everstep.trainer.views.row_table import row_table

NAMES = {
    Policy.MEGATRON: "everstep",
    Policy.TOLERANT: f"everstep with a batch tolerance of {TOLERANCE:.0%}",
    Policy.NVRX: "nvidia-resiliency-ext",
    Policy.RESTART: "restart on the healthy nodes",
    Policy.DROP: "drop the replica, published stalls",
    Policy.IDEAL_DROP: "drop the replica, ideal stalls",
    Policy.TORCHRUN: "torchrun with requeues",
}


@group()
def render(
    job: str, scenario: Scenario, found: Answer, assumed: Mapping[str, str]
) -> Iterator[RenderableType]:
    """Yield the tables of results, followed by the assumptions."""
    yield Text(f"{job}: {found.gpus:,} GPUs for {found.days:g} days, simulated", style="bold")
    yield _headline(found)
    yield Text("\nPaid goodput is the job's goodput spread over all GPUs, including its spares.")
    if low := [f"{100 * value:.1f} for {key}" for key, value in found.with_low_overhead.items()]:
        overhead = scenario.all_costs.megatron_ratio - 1
        yield Text(
            f"If a snapshot cost {LOW_OVERHEAD:.1%} of a step instead of {overhead:.1%}, it would "
            f"be {' and '.join(low)}."
        )
    if scenario.batch is Batch.SHRINK:
        yield Text(
            "The drop and restart policies shrink the global batch while replicas are missing. The "
            "effect on training is not counted as a cost. To keep the batch, use --batch keep."
        )
    yield from (Text(f"{NAMES[key]} cannot run: {why}") for key, why in found.cannot_run.items())
    for table in _breakdown(found), _savings(found):
        yield Group("", table)
    for title, sweep in (("single-GPU share", found.by_share), ("GPUs", found.by_size)):
        table = _table(title, NAMES)
        for key, comparison in sweep.items():
            table.add_row(f"{key:,}", *(_paid(comparison.get(policy)) for policy in NAMES))
        heading = Text(f"\nPaid goodput by {title} (a dash if the job cannot run)", "bold")
        if sweep:
            yield Group(heading, table, "")
    for policy, rivals in found.wins.items():
        for rival, sizes in rivals.items():
            if ranges := " and ".join(_ranges(sizes, found.by_size)):
                yield Text(f"{policy} beats {rival} on {ranges} GPUs.")
        if unbeaten := " or ".join(rival for rival, sizes in rivals.items() if not sizes):
            yield Text(f"{policy} gains nothing over {unbeaten} at these sizes.")
    yield Text("\nAssumptions", style="bold")
    yield row_table(assumed.items())


def _headline(found: Answer) -> Table:
    numbers = (Column(name, justify="right") for name in ("paid\ngoodput, %", "spare\nnodes"))
    table = Table("policy", "", *numbers, box=None, pad_edge=False)
    for policy, result in found.policies.items():
        table.add_row(policy, NAMES[policy], _paid(result), f"{result.spares:,}")
    return table


def _breakdown(found: Answer) -> Table:
    table = _table("% of wall time", found.policies)
    own = found.policies.values()
    table.add_row("goodput", *(f"{100 * result.goodput:.2f}" for result in own), style="bold")
    for cause, words in LOSSES.items():
        table.add_row(words, *(f"{100 * result.lost[cause]:.2f}" for result in own))
    return table


def _savings(found: Answer) -> Table:
    names = "failures", "saves\nevery", "GPU-hours saved\nover restart", "dollars\nsaved"
    target = f"spares for\n{100 * found.target:g} % of time"
    numbers = (Column(name, justify="right") for name in (*names, target))
    table = Table(Column("policy", no_wrap=True), *numbers, box=None, pad_edge=False)
    for policy, result in found.policies.items():
        spares = found.least_spares[policy]
        table.add_row(
            policy,
            f"{result.interruptions:,.0f}",
            duration(result.checkpoint_interval),
            f"{found.gpu_hours_saved[policy]:,.0f}",
            f"{found.dollars_saved[policy]:,.0f}",
            "not reached" if spares is None else f"{spares:,}",
        )
    return table


def _table(corner: str, policies: Collection[Policy]) -> Table:
    columns = (Column(policy.replace("-", "\n"), justify="right") for policy in policies)
    return Table(corner, *columns, box=None, pad_edge=False)


def _paid(result: Summary | None) -> str:
    return f"{100 * result.paid_goodput:.1f}±{100 * result.paid_margin:.1f}" if result else "-"


def _ranges(chosen: Collection[int], sizes: Collection[int]) -> Iterator[str]:
    """Describe each run of consecutive `sizes` that are `chosen`."""
    for is_chosen, (first, *more) in groupby(sizes, lambda size: size in chosen):
        if is_chosen:
            yield f"{first:,} to {more[-1]:,}" if more else f"{first:,}"


def assumptions(scenario: Scenario, found: Answer, given: dict[str, str]) -> dict[str, str]:
    """Return the assumptions of `everstep simulate` as text, by label.

    `given` maps each cost that overrides a default, such as the restart time, to its source.
    """
    shape = scenario.shape
    source = scenario.failures
    share = scenario.single_gpu_share
    drawn = "independent"
    if isinstance(source, Trace):
        drawn = "replayed" if source.replayed else "resampled, with bursts of the trace's size"
    across = (
        "may span domains at no cost" if shape.rules.tensor_across_nodes else "stay in a domain"
    )
    layouts = "come from the real planner" if scenario.asks_planner else "are estimated"
    repairs = (
        "A repair takes the whole node offline, which pauses a job again if it has kept ranks "
        "there. See --live-repairs."
    )
    if scenario.trains_during_repairs:
        repairs = "The other GPUs of a node remain usable until its failed GPU is back."
    virtual = f", with {shape.chunks} virtual stages" if shape.chunks > 1 else ""
    memory = shape.megatron.memory
    limit = shape.rules.device_memory_bytes
    fits = f"The state may take {limit / 1e9:g} GB of a GPU. Activations are not counted."
    if memory:
        fits = f"State and activations must fit into {memory.total / 2**30:g} GiB (--gpu-memory)."
    return {
        "job": f"TP{shape.tensor} x PP{shape.stages} x {shape.replicas} replicas{virtual}. The "
        "batch grows with the size. Each policy has its best number of spares, or --spares.",
        "cluster": f"A node has {scenario.node} GPUs and an NVLink domain {scenario.domain}. TP "
        f"groups {across}. {fits}",
        "failures": f"{source.rate:.3g} per 1,000 node-days, {drawn}. "
        f"{source.share(Scope.GPU) if share is None else share:.0%} take one GPU, "
        f"{source.share(Scope.JOB):.0%} end every rank, and the others take nodes.",
        "source": source.source,
        "batch": f"The drop and restart policies follow --batch {scenario.batch}. everstep may "
        f"vary the batch by {shape.batch_tolerance:.0%} (train.batch_tolerance), or "
        f"{TOLERANCE:.0%} as {Policy.TOLERANT}.",
        "drop policy": "It works like torchft, but is not charged for slower steps or for a full "
        "optimizer state in each replica. The healthy nodes of dropped replicas form new replicas.",
        "restart policy": "It restarts from shared storage on the healthy nodes, at once.",
        "nvrx policy": "It restarts inside the job from asynchronous node-local checkpoints, and "
        "also saves to shared storage. It cannot shrink, so it waits when the spares run out.",
        "torchrun policy": "It loads the script's last checkpoint, after a requeue if it has lost "
        "a node. It too waits when the spares run out.",
        "settings": " ".join(_settings(scenario)),
        "repairs": repairs,
        "scheduler": _scheduler(scenario),
        "layouts": f"Layouts {layouts}. Those of the search for spares and of other sizes "
        "above 512 GPUs are always estimated. --verify prints the error.",
        "goodput": "Goodput is the GPU time that stock Megatron needs for the kept samples, "
        "divided by that of the job's GPUs. Paid goodput divides by the spares' too. "
        "Results are the mean and 95 % interval of "
        f"{found.seeds} seeds. A GPU-hour costs ${found.price:g}.",
    } | {
        name: f"{value:.3g}{' s' if name not in UNITLESS else ''}: {(SOURCES | given)[name]}"
        for name, value in scenario.all_costs._asdict().items()
    }


def _scheduler(scenario: Scenario) -> str:
    if scenario.time_limit is None:
        return "Repaired nodes can join the running job. For Slurm, see --time-limit."
    ours = "."
    if scenario.job_array:
        ours = ", and that of everstep."
    elif scenario.gets_single_nodes:
        ours = ". everstep gets a single node for a lost one, but not for one with a broken GPU."
    return (
        f"Repaired nodes join with a requeue, after {scenario.time_limit / 3600:g} h or when a job "
        f"cannot train. --requeue-to-grow is {'on' if scenario.requeue_to_grow else 'off'}. No "
        f"requeue waits for other jobs. Nodes can always join the job array of nvrx{ours}"
    )


def _settings(scenario: Scenario) -> Iterator[str]:
    """Yield a sentence for each of the job's settings that decide what a failure costs."""
    if scenario.snapshots:
        every = counted(scenario.snapshot_interval, "step")
        yield f"Snapshots are {every} apart (megatron.max_snapshot_overhead)."
        if scenario.snapshot_interval > 1 and scenario.local_copy_cost is not None:
            yield "The steps in between get local copies."
    else:
        yield "The job takes no snapshots."
    if scenario.snapshots and scenario.in_place:
        when = "before" if scenario.warms_up else "only when"
        yield f"Spares start CUDA and compile {when} they join (megatron.warm_up)."
        yield f"Standbys hold {'a' if scenario.standby_has_context else 'no'} CUDA context."
    else:
        yield "Every recovery needs new processes."
    if gain := scenario.warm_up_gain:
        yield f"New ranks warm up side by side, which saves {gain:.3g} s of later_stages."
    if scenario.shape.megatron.cuda_graphs:
        yield "Some smaller layouts run without CUDA graphs (eager_ratio)."


def verdict(checks: Sequence[Check]) -> Iterator[str]:
    """Yield the output of --verify, which compares the simulation with the real planner.

    For each policy, it lists the layouts that differ, and the error of the throughput
    estimate for large jobs.
    """

    def words(layout: Layout) -> str:
        degrees = " + ".join(f"{count} x TP{degree}" for degree, count in layout.degrees)
        return (
            f"{degrees} on {layout.gpus:,} GPUs at {layout.throughput:.2%}"
            if degrees
            else "no replica"
        )

    for policy in dict.fromkeys(check.policy for check in checks):
        own = [check for check in checks if check.policy is policy]
        wrong = [check for check in own if not agree(check.simulated, check.planned)]
        for _, lost, planned, simulated, _ in wrong:
            state = f"without the GPUs {', '.join(few(map(str, sorted(lost))))}"
            yield f"{state}: simulated {words(simulated)}, but planned {words(planned)}"
        right = len(own) - len(wrong)
        yield f"{NAMES[policy]}: {right} of {len(own)} layouts are the real planner's"
        errors = [100 * (check.estimated.throughput - check.planned.throughput) for check in own]
        same = sum(agree(check.estimated, check.planned) for check in own)
        yield (
            f"  The estimate for large jobs agrees in {same}. Its throughput is off by "
            f"{fmean(errors):+.2f} points on average ({min(errors):+.2f} to {max(errors):+.2f})."
        )


def draw(sizes: Mapping[int, Comparison], path: Path, title: str) -> None:
    """Plot paid goodput against the size of the job, with its 95 % interval."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    axes = (figure := Figure(figsize=(7, 4), layout="constrained")).subplots()
    for (policy, name), marker in zip(NAMES.items(), "osxv+d*", strict=True):
        own = {gpus: point[policy] for gpus, point in sizes.items() if policy in point}
        means = [100 * point.paid_goodput for point in own.values()]
        margins = [100 * point.paid_margin for point in own.values()]
        axes.errorbar(list(own), means, margins, label=name, marker=marker, capsize=2)
    axes.set(xscale="log", xlabel="GPUs", title=f"{title} (simulated)")
    axes.set_ylabel("paid goodput, %")
    axes.set_xticks(list(sizes), [f"{gpus:,}" for gpus in sizes], rotation=45)
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    axes.legend()
    # With a fixed salt and no date, the same result gives the same file.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "everstep"}):
        figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)
