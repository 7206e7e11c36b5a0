"""The throughput that a job keeps after random GPU failures, with its own and with other
settings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import mean

from rich.console import Console, Group
from rich.progress import track
from rich.text import Text

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.formatting import counted
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.own_loop.model.job_shape import element_bytes
from everstep.trainer.own_loop.model.metadata import sharded
from everstep.trainer.own_loop.planning.forecast import (
    Plans,
    absorbing_batch,
    plans_after,
    slot_bytes,
)
from everstep.trainer.own_loop.planning.memory import plan_warning
from everstep.trainer.own_loop.views.plan_text import MODEL
from everstep.trainer.views.plan_formatting import amount
from everstep.trainer.views.random_failures import random_coordinates
from everstep.trainer.views.row_table import row_table

Row = tuple[str, str]
TOLERANCE = 0.01


def random_losses(config: RunConfig, lost: int, seeds: int) -> Group:
    """Return the throughput forecast for `lost` random GPUs failing at once, over `seeds` draws."""
    shape, devices, element = job_shape(config), cluster_devices(config), element_bytes(config)
    shapes = {"": shape, **_other_shapes(config, shape)}
    found: dict[str, list[Plans]] = {name: [] for name in shapes}
    progress = Console(stderr=True)
    for seed in track(range(seeds), "planning", console=progress, transient=True):
        for name, variant in shapes.items():
            plans = plans_after(variant, devices, random_coordinates(shape, lost, seed))
            found[name] += [] if isinstance(plans, NoPlan) else [plans]
    own = found.pop("")
    rows = [("ideal", f"{1 - lost / shape.workers:.1%} of full speed")]
    if own:
        held = [max(slot_bytes(shape, plans.after, element).values()) for plans in own]
        full = amount(max(slot_bytes(shape, own[0].before, element).values()))
        rows += [
            ("throughput after recovery", _spread([plans.after.throughput for plans in own])),
            ("  after consolidating failures", _spread([p.consolidated.throughput for p in own])),
            *_settings(shape, own, found),
            (
                "peak memory per GPU",
                f"{full} with all GPUs, at most {amount(max(held))} after the failures",
            ),
        ]
    if over := [why for plans in own if (why := plan_warning(shape, plans.after))]:
        rows.append(("WARNING", f"in {counted(len(over), 'trial')}, for example: {over[0]}"))
    if len(own) < seeds:
        rows.append(
            ("state is lost", f"in {counted(seeds - len(own), 'trial')}, not counted above")
        )
    title = f"{lost} of {counted(shape.workers, 'GPU')} lost at random, {counted(seeds, 'trial')}"
    return Group(
        Text(f"{config.job}: {title}", style="bold"),
        row_table(rows),
        Text(),
        Text(MODEL, style="dim"),
    )


def what_would_help(config: RunConfig, failed: Sequence[Coordinate], own: Plans) -> list[Row]:
    """Return table rows with the throughput that alternative settings would give after a failure.

    `failed` has the coordinates of the lost GPUs.
    """
    shape, devices = job_shape(config), cluster_devices(config)
    if own.consolidated.throughput >= 1:
        return []
    found = {n: plans_after(s, devices, failed) for n, s in _other_shapes(config, shape).items()}
    others = {name: [plans] for name, plans in found.items() if not isinstance(plans, NoPlan)}
    return list(_settings(shape, [own], others))


def _other_shapes(config: RunConfig, shape: JobShape) -> dict[str, JobShape]:
    """Return variants of the job that may lose less throughput in a failure, keyed by setting."""
    others = {}
    if not shape.batch_tolerance:
        others[f"train.batch_tolerance={TOLERANCE}"] = replace(shape, batch_tolerance=TOLERANCE)
    if sharded(config).pieces > 1:
        parallel = config.parallel.model_copy(update={"split_kv_groups": True})
        split = job_shape(config.model_copy(update={"parallel": parallel}))
        others["parallel.split_kv_groups"] = split
        if not shape.batch_tolerance:
            others["both"] = replace(split, batch_tolerance=TOLERANCE)
    return others


def _settings(
    shape: JobShape, own: Sequence[Plans], others: Mapping[str, Sequence[Plans]]
) -> Iterator[Row]:
    for name, found in others.items():
        if found:
            yield f"  with {name}", _spread([plans.consolidated.throughput for plans in found])
    batch = min(absorbing_batch(shape, plans.consolidated) for plans in own)
    if shape.replicas <= batch < shape.global_batch_size and not shape.batch_tolerance:
        kept = f"{batch / shape.global_batch_size:.1%}"
        yield f"  with a batch of {batch:,}", f"{kept}, at no more than the original step time"


def _spread(throughputs: Sequence[float]) -> str:
    least, most = f"{min(throughputs):.1%}", f"{max(throughputs):.1%}"
    return least if least == most else f"{mean(throughputs):.1%} ({least} to {most})"
