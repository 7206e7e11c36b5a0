"""How the forecast of a failure names things, in text and in the drawing alike."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from everstep.elastic.planning.explain import slot_name
from everstep.elastic.planning.forecast import Forecast, ReplicasAlike
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.whole_replicas import replicas_after_loss, throughput
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.events import DeviceId
from everstep.health.words import counted
from everstep.ntp.layout.atoms import Axis
from everstep.ntp.layout.ranges import Range
from everstep.ntp.reshard.senders import atom_name

UNITS = ("B", "kB", "MB", "GB", "TB", "PB")


def axis_name(axis: Axis) -> str:
    """An axis by its atoms."""
    return f"{atom_name(axis)}s"


def amount(count: int) -> str:
    """A number of bytes with three digits: 1.58 MB, in powers of 1000."""
    value, unit = float(count), UNITS[0]
    for larger in UNITS[1:]:
        if value < 999.5:
            break
        value, unit = value / 1000, larger
    return f"{count} B" if unit == UNITS[0] else f"{value:#.3g}".rstrip(".") + f" {unit}"


def owned_ranges(pieces: Iterable[Range]) -> str:
    """First and last atom of each range, the home first: 0-1 + 4."""
    return " + ".join(
        f"{each.start}-{each.stop - 1}" if len(each) > 1 else f"{each.start}" for each in pieces
    )


def numbers(values: Sequence[int]) -> str:
    """Ascending whole numbers, runs joined: 0, 2-5."""
    runs: list[tuple[int, int]] = []
    for value in values:
        if runs and runs[-1][1] == value - 1:
            runs[-1] = (runs[-1][0], value)
        else:
            runs.append((value, value))
    return ", ".join(f"{first}-{last}" if first < last else f"{first}" for first, last in runs)


def failure_title(forecast: Forecast) -> str:
    """What fails: slots, and where only some stages of a slot fail, these."""
    devices = len(forecast.before.placement)
    if not forecast.failed:
        return f"all {counted(devices, 'device')} at work"
    names = list(_failures(forecast))
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return (
        f"{', '.join(names[:3])}{more} lost "
        f"({len(forecast.failed)} of {counted(devices, 'device')})"
    )


def _failures(forecast: Forecast) -> Iterator[str]:
    by_slot = sorted(forecast.failed, key=lambda place: (place.slot_ref, place.stage))
    for ref, places in groupby(by_slot, key=lambda place: place.slot_ref):
        stages = [str(place) for place in places]
        yield from [slot_name(ref)] if len(stages) == forecast.shape.stages else stages


def after_a_loss(shape: JobShape, devices: Sequence[DeviceId], saves: bool = True) -> str:
    """What a lost GPU leads to on Megatron's own loop. `saves`: the script has a --save."""
    result = replicas_after_loss(shape, devices, devices[:1])
    return f"if a GPU is lost, {loss_outcome(shape, result, saves)}"


def loss_outcome(shape: JobShape, replicas: int | NoPlan, saves: bool) -> str:
    """What a job on Megatron's own loop does if so many `replicas` can run."""
    if isinstance(replicas, NoPlan):
        waits = "saves and waits" if saves else "waits, and cannot save without --save"
        return f"the job {waits}: {replicas.reason}"
    if replicas == shape.replicas:
        return "spares take the lost ranks, and the job continues at full speed"
    return (
        f"the job continues with {replicas} of {shape.replicas} replicas and the same global "
        f"batch, at {throughput(shape, replicas):.0%} of its throughput"
    )


def alike_title(alike: ReplicasAlike, batch: int) -> str:
    """The replicas that look so, at what degree, with which share of the batch."""
    who = "replica" if len(alike.replicas) == 1 else "replicas"
    name = f"{who} {numbers(alike.replicas)}"
    if not alike.active:
        return f"{name}: no slot left, dropped"
    fewest, most = min(alike.samples), max(alike.samples)
    share = f"{most}" if fewest == most else f"{fewest} to {most}"
    each = " each" if len(alike.replicas) > 1 else ""
    return f"{name}: TP{len(alike.active)}, {share} of {batch} samples{each}"
