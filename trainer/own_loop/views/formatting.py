"""Formatting shared by the text and the drawing of `everstep plan`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from everstep.elastic.planning.explain import slot_name
from everstep.health.formatting import counted
from everstep.ntp.layout.atoms import Axis
from everstep.ntp.layout.ranges import Range
from everstep.trainer.own_loop.planning.forecast import Forecast, ReplicasAlike
from everstep.trainer.own_loop.planning.senders import atom_name


def axis_name(axis: Axis) -> str:
    """Return the name of a TP-sharded dimension, which is the plural of its sharding unit."""
    return f"{atom_name(axis)}s"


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
