"""What a job on Megatron's own loop does after it has lost some GPUs at full strength. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from everstep.elastic.planning.full_replicas import rules_of
from everstep.elastic.planning.guest_costs import GuestSize
from everstep.elastic.planning.job_shape import JobShape, home_devices
from everstep.elastic.planning.megatron_choice import choose_replicas
from everstep.elastic.planning.module_choice import describe_modules
from everstep.elastic.protocol.plan import Action, NoPlan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId


@dataclass(frozen=True, slots=True)
class Outcome:
    """The job continues with so many `whole` replicas and these `guests`, at this `throughput`.
    It would have `dropping` without guests. `why_no_guest` is that of a job that drops GPUs.
    `modules` describes those of a MIMO model, if they have GPUs of their own."""

    whole: int
    guests: tuple[GuestSize, ...]
    throughput: float
    dropping: float
    why_no_guest: str
    modules: str = ""


def single_losses(shape: JobShape, devices: Sequence[DeviceId]) -> dict[str, DeviceId]:
    """One GPU of each kind, by the words for it. Only the modules of a MIMO model differ."""
    modules = rules_of(shape).modules
    of_modules = {f"a GPU of the {each.name} module": devices[each.first] for each in modules}
    return of_modules or {"a GPU": devices[0]}


def outcome_of_loss(
    shape: JobShape, devices: Sequence[DeviceId], lost: Collection[DeviceId]
) -> Outcome | NoPlan:
    """What the planner decides once the `lost` ones of all `devices` are gone."""
    homes, workers = home_devices(shape, devices), {each: Member(each, 1) for each in devices}
    first = choose_replicas(shape, {}, workers, homes)
    if isinstance(first, NoPlan):
        return first
    left = {device: workers[device] for device in workers.keys() - lost}
    after = choose_replicas(shape, first.placement.rows, left, homes)
    if isinstance(after, NoPlan):
        return after
    active = after.placement.active
    sizes = [GuestSize(len(each.replicas), len(active[each.replicas[0]])) for each in after.guests]
    dropping = (e.throughput for e in after.alternatives if e.action is Action.DROP_REPLICA)
    return Outcome(
        whole=len(active) - sum(size.replicas for size in sizes),
        guests=tuple(sorted(sizes, reverse=True)),
        throughput=after.throughput,
        dropping=next(dropping, after.throughput),
        why_no_guest=after.remark,
        modules=describe_modules(shape, active),
    )
