"""The output of `everstep plan` on Megatron's loop: the effect of losing a GPU or a node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from rich.console import Group
from rich.text import Text

from everstep.elastic.planning.job_shape import JobShape, preferred_devices
from everstep.elastic.planning.megatron.activations import Schedule
from everstep.elastic.planning.megatron.forecast import (
    ForecastLayout,
    outcome_of_loss,
    single_losses,
)
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron.memory import (
    guest_bytes,
    guest_peak,
    whole_bytes,
    whole_peak,
)
from everstep.elastic.planning.megatron.step import plan_step
from everstep.elastic.planning.module_grids import ModuleGrid
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.events import DeviceId
from everstep.health.formatting import counted, duration
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.model.megatron_shape import obstacles_of
from everstep.trainer.views.plan_formatting import amount, loss_outcome
from everstep.trainer.views.random_failures import random_coordinates
from everstep.trainer.views.row_table import row_table

Row = tuple[str, str]

MODEL = (
    "After any failure, all ranks resume from the last snapshot in host memory. Throughput follows"
    " from the number of microbatches that each replica runs. A guest is a replica that continues"
    " on fewer GPUs. Its speed is estimated from its matmuls, its collectives and its"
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
        draws = [
            [preferred[p] for p in random_coordinates(shape, lose, seed)] for seed in range(seeds)
        ]
        losses = {f"without {counted(lose, 'random GPU')}": draws}
    else:
        losses = {f"if {gpu} is lost": [[it]] for gpu, it in single_losses(shape, devices).items()}
        if config.cluster.nodes > 1:
            losses["if a node is lost"] = [[device for device in devices if device.node == 0]]
    rows = list[Row]()
    waits = False
    for name, draws in losses.items():
        results = _results(shape, devices, draws)
        waits |= any(isinstance(result, NoPlan) for result in results)
        for result, times in results.most_common():
            often = f" (in {times} of {len(draws)} trials)" if len(results) > 1 else ""
            rows.append((name, loss_outcome(shape, result, saves) + often))
            if len(results) == 1 and isinstance(result, ForecastLayout):
                rows += _memory(shape, result)
    grid = f"TP{shape.tensor} x PP{shape.stages} x {counted(shape.replicas, 'replica')}"
    grid = ", ".join(map(_grid_of, rules_of(shape).modules)) or grid
    spares = counted(len(devices) - shape.workers, "spare GPU")
    forecast = Group(
        Text(f"{config.job}: Megatron's loop, {grid}, {spares}", style="bold"),
        row_table((*rows, *_state(config, shape, waits))),
        Text(),
        Text(OF_MODULES if rules_of(shape).modules else MODEL, style="dim"),
    )
    return forecast, not (failed and waits)


def restart_after_a_loss(config: RunConfig) -> str:
    """Describe what a lost GPU means for a job whose command is only restarted."""
    has_spares = config.cluster.devices > config.parallel.devices
    return (
        f"If a GPU is lost, {'spares take over' if has_spares else 'the job waits for it'}. "
        "The command then starts again, and must resume from its own checkpoint."
    )


def memory_warning(shape: JobShape, devices: Sequence[DeviceId]) -> str:
    """Warn that no measurement backs the forecast for a lost GPU, or return "" if it needs none."""
    outcome = outcome_of_loss(shape, devices, devices[:1])
    if isinstance(outcome, NoPlan) or outcome.modules or outcome.whole == shape.replicas:
        return ""
    text = "WARNING: This forecast assumes enough GPU memory, which only a running job can measure."
    if rules_of(shape).model is not None:
        grows = whole_peak(shape, outcome.whole) > whole_peak(shape, shape.replicas)
        if not (grows or outcome.guests):
            return ""
        text += f" With activations, {_peaks(shape, outcome)}."
    plain = plan_step(shape.with_megatron(keeps_microbatch_group=True), outcome.whole).throughput
    if plain < outcome.throughput:
        text += f" With little memory to spare, the throughput may fall to {plain:.0%}."
    return text


def _peaks(shape: JobShape, outcome: ForecastLayout) -> str:
    step = plan_step(shape, outcome.whole, outcome.guests)
    runs = [it.whole for it in (step, step.catch_up) if it]
    schedules = (Schedule(run.microbatches, run.group) for run in runs)
    after = max(whole_peak(shape, outcome.whole, len(outcome.guests), it) for it in schedules)
    before = whole_peak(shape, shape.replicas)
    change = "as before" if amount(after) == amount(before) else f"instead of {amount(before)}"
    text = f"a GPU needs about {amount(after)} {change}"
    if outcome.guests:
        guests = zip(outcome.guests, step.guests, strict=True)
        largest = max(guest_peak(shape, size, run.group) for size, run in guests)
        text += f", or {amount(largest)} in a guest"
    return text


def _grid_of(module: ModuleGrid) -> str:
    replicas = counted(module.replicas, "replica")
    return f"{module.name} TP{module.tensor} x PP{module.stages} x {replicas}"


def _results(
    shape: JobShape, devices: Sequence[DeviceId], draws: Sequence[Collection[DeviceId]]
) -> Counter[ForecastLayout | NoPlan]:
    return Counter(outcome_of_loss(shape, devices, lost) for lost in draws)


def _memory(shape: JobShape, outcome: ForecastLayout) -> Iterator[Row]:
    """Yield table rows with the memory per GPU after a failure, if the model's sizes are known.

    The first row counts weights, gradients and optimizer state.
    """
    before = whole_bytes(shape, shape.replicas)
    if before and outcome.whole < shape.replicas:
        after = whole_bytes(shape, outcome.whole, len(outcome.guests))
        text = f"a GPU of a full replica then holds {amount(after)} instead of {amount(before)}"
        if outcome.guests:
            largest = max(guest_bytes(shape, size) for size in outcome.guests)
            text += f", and a GPU of a guest holds {amount(largest)}"
        yield "", text
        yield "", f"with activations, {_peaks(shape, outcome)}"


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
