"""Formatting shared by the text and the drawing of `everstep plan`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from everstep.elastic.planning.explain import slot_name
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.forecast import (
    ForecastLayout,
    outcome_of_loss,
    single_losses,
)
from everstep.elastic.planning.megatron_model import GuestSize
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.events import DeviceId
from everstep.health.formatting import counted, with_period
from everstep.ntp.layout.atoms import Axis
from everstep.ntp.layout.ranges import Range
from everstep.ntp.layout.senders import atom_name
from everstep.trainer.own_loop.planning.forecast import Forecast, ReplicasAlike

UNITS = ("B", "kB", "MB", "GB", "TB", "PB")


def axis_name(axis: Axis) -> str:
    """Return the name of a TP-sharded dimension, which is the plural of its sharding unit."""
    return f"{atom_name(axis)}s"


def amount(count: int) -> str:
    """Format a number of bytes with three digits, in powers of 1000: 1.58 MB."""
    value = float(count)
    unit = UNITS[0]
    for larger in UNITS[1:]:
        if value < 999.5:
            break
        value = value / 1000
        unit = larger
    return f"{count} B" if unit == UNITS[0] else f"{value:#.3g}".rstrip(".") + f" {unit}"


def owned_ranges(pieces: Iterable[Range]) -> str:
    """Format the index ranges that a TP rank owns, such as ``0-1 + 4``.

    The first range is the rank's original shard, and the others were taken over from lost ranks.
    """
    return " + ".join(
        f"{span.start}-{span.stop - 1}" if len(span) > 1 else f"{span.start}" for span in pieces
    )


def numbers(values: Sequence[int]) -> str:
    """Format ascending integers, with consecutive ones as ranges: 0, 2-5."""
    runs: list[tuple[int, int]] = []
    for value in values:
        if runs and runs[-1][1] == value - 1:
            runs[-1] = (runs[-1][0], value)
        else:
            runs.append((value, value))
    return ", ".join(f"{first}-{last}" if first < last else f"{first}" for first, last in runs)


def failure_title(forecast: Forecast) -> str:
    """Return a title naming the lost TP ranks, with pipeline stages if only some stages fail."""
    devices = len(forecast.before.placement)
    if not forecast.failed:
        return f"all {counted(devices, 'GPU')} in use"
    names = list(_failures(forecast))
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return (
        f"{', '.join(names[:3])}{more} lost ({len(forecast.failed)} of {counted(devices, 'GPU')})"
    )


def _failures(forecast: Forecast) -> Iterator[str]:
    by_slot = sorted(forecast.failed, key=lambda place: (place.slot_ref, place.stage))
    for ref, places in groupby(by_slot, key=lambda place: place.slot_ref):
        stages = [str(place) for place in places]
        yield from [slot_name(ref)] if len(stages) == forecast.shape.stages else stages


def after_a_loss(shape: JobShape, devices: Sequence[DeviceId], saves: bool = True) -> str:
    """Describe what a job on Megatron's loop does if it loses one GPU.

    `saves` is whether the script has --save.
    """
    names = defaultdict[str, list[str]](list)
    for name, lost in single_losses(shape, devices).items():
        names[loss_outcome(shape, outcome_of_loss(shape, devices, [lost]), saves)].append(name)
    return " ".join(
        with_period(f"If {' or '.join(lost)} is lost, {then}") for then, lost in names.items()
    )


def loss_outcome(shape: JobShape, outcome: ForecastLayout | NoPlan, saves: bool) -> str:
    """Return a phrase that says how a job on Megatron's loop continues after losing GPUs."""
    if isinstance(outcome, NoPlan):
        waits = "saves and waits" if saves else "waits, and cannot save without --save"
        return f"the job {waits}: {outcome.reason}"
    if outcome.whole == shape.replicas:
        return "spares take the lost ranks, and the job continues at full speed"
    if outcome.modules:
        speed = f"at {outcome.throughput:.0%} of its throughput or more"
        return f"the job continues with {outcome.modules} and the same global batch, {speed}"
    replicas = f"the job continues with {outcome.whole} of {shape.replicas} replicas"
    batch = outcome.batch_sizes or "the same global batch"
    speed = f"and {batch}, at {outcome.throughput:.0%} of its throughput"
    hint = outcome.tolerance_hint and f". Setting {outcome.tolerance_hint}"
    if outcome.why_eager:
        hint += f". CUDA graphs are then off, because {outcome.why_eager}"
    if not outcome.guests:
        why = outcome.why_no_guest and f". Reduced TP is not used: {outcome.why_no_guest}"
        return f"{replicas} {speed}{why}{hint}"
    guests = ", ".join(_guests(shape, *alike) for alike in Counter(outcome.guests).items())
    return f"{replicas} at full TP, {guests} {speed} ({outcome.dropping:.0%} without guests){hint}"


def _guests(shape: JobShape, size: GuestSize, count: int) -> str:
    replicas = f" of {size.replicas} replicas" if size.replicas > 1 else ""
    stages = f" x PP{size.stages}" if size.stages < shape.stages else ""
    return f"{counted(count, 'guest')}{replicas} at TP{size.degree}{stages}"


def alike_title(alike: ReplicasAlike, batch: int) -> str:
    """Return the title for a group of identical replicas, with their TP degree and local batch."""
    who = "replica" if len(alike.replicas) == 1 else "replicas"
    name = f"{who} {numbers(alike.replicas)}"
    if not alike.active:
        return f"{name}: dropped"
    fewest = min(alike.samples)
    most = max(alike.samples)
    share = f"{most}" if fewest == most else f"{fewest} to {most}"
    each = " each" if len(alike.replicas) > 1 else ""
    return f"{name}: TP{len(alike.active)}, {share} of {batch} samples{each}"
