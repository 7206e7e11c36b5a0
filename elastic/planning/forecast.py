"""A forecast of what a healthy job does after losing some GPUs. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from everstep.elastic.planning.choice import choose_replicas
from everstep.elastic.planning.costs.step import batch_sizes, tolerance_hint
from everstep.elastic.planning.placing.module_choice import describe_modules
from everstep.elastic.planning.shape.job_shape import JobShape, preferred_devices
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.protocol.plan import Action, NoPlan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId


@dataclass(frozen=True, slots=True)
class ForecastLayout:
    """The configuration in which a job continues after losing GPUs."""

    whole: int
    """The number of replicas at full TP."""
    guests: tuple[GuestSize, ...]
    throughput: float
    dropping: float
    """The throughput that the job would have if it dropped every replica that lost a GPU."""
    why_no_guest: str
    """The reason why healthy GPUs stay idle instead of forming a reduced-TP guest replica, if any
    do."""
    modules: str = ""
    """A description of the modules of a MIMO model, if each has its own GPUs."""
    batch_sizes: str = ""
    """A description of the steps' sizes, if these differ from the global batch."""
    tolerance_hint: str = ""
    """What a larger train.batch_tolerance would gain, if anything."""
    why_eager: str = ""
    """The reason why the job loses its CUDA graphs, which `throughput` counts, if it does."""


def single_losses(shape: JobShape, devices: Sequence[DeviceId]) -> dict[str, DeviceId]:
    """Return example GPUs whose loss is worth a forecast, keyed by a description.

    A MIMO job has one example for each module, and any other job has a single one.
    """
    modules = shape.megatron.modules
    of_modules = {f"a GPU of the {module.name} module": devices[module.first] for module in modules}
    return of_modules or {"a GPU": devices[0]}


def outcome_of_loss(
    shape: JobShape, devices: Sequence[DeviceId], lost: Collection[DeviceId]
) -> ForecastLayout | NoPlan:
    """Return the planner's decision after the cluster of `devices` loses the `lost` GPUs."""
    preferred = preferred_devices(shape, devices)
    workers = {device: Member(device, 1) for device in devices}
    first = choose_replicas(shape, {}, workers, preferred)
    if isinstance(first, NoPlan):
        return first
    left = {device: workers[device] for device in workers.keys() - lost}
    after = choose_replicas(shape, first.placement.rows, left, preferred)
    if isinstance(after, NoPlan):
        return after
    whole = after.whole
    sizes = after.guest_sizes
    step = after.step
    dropping = (e.throughput for e in after.alternatives if e.action is Action.DROP_REPLICA)
    return ForecastLayout(
        whole=whole,
        guests=tuple(sorted(sizes, reverse=True)),
        throughput=after.throughput,
        dropping=next(dropping, after.throughput),
        why_no_guest=after.remark,
        modules=describe_modules(shape, after.placement.active),
        batch_sizes=batch_sizes(shape, step) if step and step.deferred else "",
        tolerance_hint=tolerance_hint(shape, whole, sizes) if step else "",
        why_eager=step.why_eager if step else "",
    )
