"""Words for sizes in bytes, and for what a job does after the loss of a GPU."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

from everstep.elastic.planning.explain import explaining_guests
from everstep.elastic.planning.forecast import (
    ForecastLayout,
    outcome_of_loss,
    single_losses,
)
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.events import DeviceId
from everstep.health.formatting import counted, with_period

UNITS = ("B", "kB", "MB", "GB", "TB", "PB")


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


def after_a_loss(shape: JobShape, devices: Sequence[DeviceId], saves: bool = True) -> str:
    """Describe what a job does if it loses one GPU.

    `saves` is whether the script has --save.
    """
    names = defaultdict[str, list[str]](list)
    for name, lost in single_losses(shape, devices).items():
        names[loss_outcome(shape, outcome_of_loss(shape, devices, [lost]), saves)].append(name)
    sentences = (f"If {' or '.join(lost)} is lost, {then}" for then, lost in names.items())
    return explaining_guests(" ".join(map(with_period, sentences)))


def loss_outcome(shape: JobShape, outcome: ForecastLayout | NoPlan, saves: bool) -> str:
    """Return a phrase that says how a job continues after losing GPUs."""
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
