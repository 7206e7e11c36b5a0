"""How the forecast of a failure names things, in text and in the drawing alike."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from everstep.elastic.planning.explain import slot_name
from everstep.elastic.planning.forecast import Forecast, ReplicasAlike
from everstep.elastic.planning.guest_costs import GuestSize
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron_forecast import Outcome, outcome_of_loss, single_losses
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.events import DeviceId
from everstep.health.formatting import counted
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
    names = defaultdict[str, list[str]](list)
    for name, lost in single_losses(shape, devices).items():
        names[loss_outcome(shape, outcome_of_loss(shape, devices, [lost]), saves)].append(name)
    return "; ".join(f"if {' or '.join(lost)} is lost, {then}" for then, lost in names.items())


def loss_outcome(shape: JobShape, outcome: Outcome | NoPlan, saves: bool) -> str:
    """What a job on Megatron's own loop does after a loss."""
    if isinstance(outcome, NoPlan):
        waits = "saves and waits" if saves else "waits, and cannot save without --save"
        return f"the job {waits}: {outcome.reason}"
    if outcome.whole == shape.replicas:
        return "spares take the lost ranks, and the job continues at full speed"
    if outcome.modules:
        speed = f"at {outcome.throughput:.0%} of its throughput or more"
        return f"the job continues with {outcome.modules} and the same global batch, {speed}"
    replicas = f"the job continues with {outcome.whole} of {shape.replicas} replicas"
    speed = f"and the same global batch, at {outcome.throughput:.0%} of its throughput"
    if not outcome.guests:
        why = outcome.why_no_guest and f"; there is no guest: {outcome.why_no_guest}"
        return f"{replicas} {speed}{why}"
    guests = ", ".join(_guests(*each) for each in Counter(outcome.guests).items())
    return f"{replicas} whole, {guests} {speed} ({outcome.dropping:.0%} without guests)"


def _guests(size: GuestSize, count: int) -> str:
    replicas = f" of {size.replicas} replicas" if size.replicas > 1 else ""
    return f"{counted(count, 'guest')}{replicas} at TP{size.degree}"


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
