"""The output of `everstep plan`: the effect of losing a GPU or a node.

The dry run shares the sentences on host and GPU memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from random import Random

from rich.console import Group
from rich.text import Text

from everstep.elastic.planning.costs.activations import Schedule
from everstep.elastic.planning.costs.memory import (
    guest_bytes,
    guest_peak,
    whole_bytes,
    whole_peak,
)
from everstep.elastic.planning.costs.step import plan_step
from everstep.elastic.planning.forecast import (
    ForecastLayout,
    outcome_of_loss,
    single_losses,
)
from everstep.elastic.planning.shape.job_shape import JobShape, preferred_devices
from everstep.elastic.planning.shape.module_grids import ModuleGrid
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.snapshots import host_memory
from everstep.health.events import DeviceId
from everstep.health.formatting import counted, duration
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.model.obstacles import obstacles_of
from everstep.trainer.script.plain_load import why_no_restart
from everstep.trainer.views.plan_formatting import amount, loss_outcome
from everstep.trainer.views.progress_text import with_note_on_guests
from everstep.trainer.views.row_table import row_table

Row = tuple[str, str]

MODEL = (
    "After any failure, all ranks resume from the last snapshot in host memory. Throughput follows"
    " from the number of microbatches that each replica runs. The speed of a replica at reduced TP"
    " is estimated from its matmuls, its collectives and its"
    " transfers at megatron.network_gbps. Memory is an estimate for the fullest GPU. A running job"
    " corrects it by its measured peak, and avoids layouts that do not fit."
)
OF_MODULES = (
    "After any failure, all ranks resume from the last snapshot in host memory. The throughput is"
    " a lower bound, because it assumes that the encoders are as busy as the language model."
)


def forecast_losses(
    config: RunConfig, failed: Sequence[Coordinate], lose: int | None, seeds: int
) -> tuple[Group, bool]:
    """Predict the effect of GPU failures. Return the report, and whether training would continue.

    `failed` lists the GPUs that fail. If it is empty, `lose` random GPUs fail in each of `seeds`
    trials. If `lose` is also None, the report covers the loss of a single GPU and of a single node.
    """
    shape = job_shape(config)
    devices = cluster_devices(config)
    saves = config.checkpoint.is_on
    if config.megatron.why_no_hooks:
        lines = str(obstacles_of(config).protection), restart_after_a_loss(config)
        return Group(*map(Text, lines)), len(failed) <= len(devices) - shape.workers
    preferred = preferred_devices(shape, devices)
    if failed:
        lost = [preferred[place] for place in failed]
        losses = {f"without {counted(len(lost), 'GPU')}": [lost]}
    elif lose is not None:
        in_use = list(preferred.values())
        draws = [Random(seed).sample(in_use, lose) for seed in range(seeds)]
        losses = {f"without {counted(lose, 'random GPU')}": draws}
    else:
        losses = {f"if {gpu} is lost": [[it]] for gpu, it in single_losses(shape, devices).items()}
        if config.cluster.nodes > 1:
            losses["if a node is lost"] = [[device for device in devices if device.node == 0]]
    rows = list[Row]()
    outcomes = list[ForecastLayout | NoPlan]()
    for name, draws in losses.items():
        results = _results(shape, devices, draws)
        outcomes += results
        for result, times in results.most_common():
            often = f" (in {times} of {len(draws)} trials)" if len(results) > 1 else ""
            rows.append((name, loss_outcome(shape, result, saves) + often))
            if len(results) == 1 and isinstance(result, ForecastLayout):
                rows += _gpu_state(shape, result)
        if warning := gpu_memory_warning(shape, results):
            rows.append(("", warning))
    waits = any(isinstance(outcome, NoPlan) for outcome in outcomes)
    rows += _state(config, shape, waits)
    if need := host_memory_need(config, outcomes):
        rows.append(("host memory", need))
    grid = f"TP{shape.tensor} x PP{shape.stages} x {counted(shape.replicas, 'replica')}"
    grid = ", ".join(map(_grid_of, shape.megatron.modules)) or grid
    spares = counted(len(devices) - shape.workers, "spare GPU")
    forecast = Group(
        Text(f"{config.job}: {grid}, {spares}", style="bold"),
        row_table(with_note_on_guests(rows)),
        Text(),
        Text(OF_MODULES if shape.megatron.modules else MODEL, style="dim"),
    )
    return forecast, not (failed and waits)


def restart_after_a_loss(config: RunConfig) -> str:
    """Describe what a lost GPU means for a job whose command is only restarted."""
    if why := why_no_restart(config):
        return f"If a GPU is lost, the job ends: {why}."
    has_spares = config.cluster.devices > config.parallel.devices
    return (
        f"If a GPU is lost, {'spares take over' if has_spares else 'the job waits for it'}. "
        "The command then starts again, and must resume from its own checkpoint."
    )


def host_memory_need(config: RunConfig, outcomes: Iterable[ForecastLayout | NoPlan]) -> str:
    """Say what a node needs for snapshots, also after `outcomes`, or "" if the job takes none."""
    megatron = config.megatron
    parallel = config.parallel
    if megatron.without_snapshots:
        return ""
    if not megatron.state_bytes:
        return (
            "everstep cannot estimate the host memory for this model's snapshots. The job checks "
            "it before its first iteration."
        )
    per_node = config.cluster.devices_per_node
    saves = config.checkpoint.is_on

    def of_a_node(ranks: int) -> int:
        return megatron.state_bytes * min(ranks, per_node) // ranks

    # The full replicas that remain divide the whole state among themselves.
    left = [
        parallel.devices * it.whole // parallel.replicas
        for it in outcomes
        if isinstance(it, ForecastLayout) and not it.modules
    ]
    later = [
        host_memory.least_need(of_a_node(n), has_buddy=n > per_node, saves=saves) for n in left
    ]
    return host_memory.describe_need(
        of_a_node(parallel.devices),
        has_buddy=parallel.devices > per_node,
        saves=saves,
        later=max(later, default=0),
    )


def gpu_memory_warning(shape: JobShape, outcomes: Iterable[ForecastLayout | NoPlan]) -> str:
    """Warn about the outcome that needs the most GPU memory, or return "" if none needs more."""
    smaller = [
        it
        for it in outcomes
        if isinstance(it, ForecastLayout) and not it.modules and it.whole < shape.replicas
    ]
    if not smaller:
        return ""
    text = "WARNING: This forecast assumes enough GPU memory, which only a running job can measure."
    if shape.megatron.model is None:
        outcome = min(smaller, key=lambda it: it.whole)
    else:
        outcome = max(smaller, key=lambda it: max(_peaks(shape, it)))
        before = whole_peak(shape, shape.replicas)
        if not outcome.guests and whole_peak(shape, outcome.whole) <= before:
            return ""
        after, in_guest = _peaks(shape, outcome)
        if in_guest > before:
            text = "WARNING: A guest may not fit its GPUs, which only a running job can measure."
        text += f" With activations, a GPU needs about {_changed(after, before)}"
        text += f", or {amount(in_guest)} in a guest." if in_guest else "."
    plain = plan_step(shape.with_megatron(keeps_microbatch_group=True), outcome.whole).throughput
    if plain < outcome.throughput:
        text += f" With little memory to spare, the throughput may fall to {plain:.0%}."
    return text


def _changed(after: int, before: int) -> str:
    if amount(after) == amount(before):
        return f"{amount(after)} as before"
    return f"{amount(after)} instead of {amount(before)}"


def _peaks(shape: JobShape, outcome: ForecastLayout) -> tuple[int, int]:
    """Return the bytes on the fullest GPU of a full replica, and of a guest or else 0."""
    step = plan_step(shape, outcome.whole, outcome.guests)
    runs = [it.whole for it in (step, step.catch_up) if it]
    schedules = (Schedule(run.microbatches, run.group) for run in runs)
    whole = max(whole_peak(shape, outcome.whole, len(outcome.guests), it) for it in schedules)
    guests = zip(outcome.guests, step.guests, strict=True)
    return whole, max((guest_peak(shape, size, run.group) for size, run in guests), default=0)


def _grid_of(module: ModuleGrid) -> str:
    replicas = counted(module.replicas, "replica")
    return f"{module.name} TP{module.tensor} x PP{module.stages} x {replicas}"


def _results(
    shape: JobShape, devices: Sequence[DeviceId], draws: Sequence[Collection[DeviceId]]
) -> Counter[ForecastLayout | NoPlan]:
    return Counter(outcome_of_loss(shape, devices, lost) for lost in draws)


def _gpu_state(shape: JobShape, outcome: ForecastLayout) -> Iterator[Row]:
    """Yield a row with a GPU's weights, gradients and optimizer state, if their sizes are known."""
    before = whole_bytes(shape, shape.replicas)
    if before and outcome.whole < shape.replicas:
        after = whole_bytes(shape, outcome.whole, len(outcome.guests))
        text = f"a GPU of a full replica then holds {_changed(after, before)}"
        if outcome.guests:
            largest = max(guest_bytes(shape, size) for size in outcome.guests)
            text += f", and a GPU of a guest holds {amount(largest)}"
        yield "", text


def _state(config: RunConfig, shape: JobShape, waits: bool) -> Iterator[Row]:
    """Yield `everstep plan` rows on what happens if no GPU returns or the snapshots are lost."""
    saves = config.checkpoint.is_on
    if waits:
        seconds = duration(shape.return_seconds or config.health.spawn_timeout_seconds)
        ends = "ends as saved" if saves else "halts"
        yield (
            "if no GPU returns",
            f"the job {ends} after {seconds} (cluster.return_timeout_seconds)",
        )
    has_buddies = shape.workers > config.cluster.devices_per_node
    back = "the job resumes from Megatron's latest checkpoint"
    back = back if saves else "all steps are lost, because the script has no --save"
    if why := config.megatron.without_snapshots:
        yield "after any failure", f"{back}. No snapshots are taken, because {why}"
    else:
        yield (
            "if a node and its buddy are lost" if has_buddies else "if the ranks' node is lost",
            back,
        )
