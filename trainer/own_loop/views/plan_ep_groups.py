"""The rows of `everstep plan` about expert-parallel (EP) groups and the cost of their placement."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace

from everstep.elastic.planning.explain import few
from everstep.elastic.planning.job_shape import JobShape, preferred_devices
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.events import DeviceId
from everstep.health.formatting import counted
from everstep.trainer.own_loop.planning.forecast import Forecast, plans_after
from everstep.trainer.own_loop.planning.memory import adoption_problem
from everstep.trainer.own_loop.planning.mirror_ring import on_one_node, with_best_mirror_ring
from everstep.trainer.own_loop.views.formatting import axis_name, numbers


def ep_group_rows(
    forecast: Forecast, devices: Sequence[DeviceId], length: int
) -> Iterator[tuple[str, str]]:
    """Yield labels and values for the EP groups, or nothing if the job has none.

    `length` is the sequence length, which context parallelism divides.
    """
    shape, plan = forecast.shape, forecast.after
    if shape.ep_groups is None:
        return
    alike: defaultdict[str, list[int]] = defaultdict(list)
    for ep_group in forecast.before.by_ep_group:
        alike[
            _ep_group(plan, ep_group, length) if ep_group in plan.by_ep_group else "dropped"
        ].append(ep_group)
    for words, ep_groups in alike.items():
        yield f"EP group{'s' * (len(ep_groups) > 1)} {numbers(ep_groups)}", words
    if problem := adoption_problem(shape):
        yield "WARNING", problem
    for name, packs in (("spread", False), ("packed", True)):
        placed = replace(shape, rules=replace(shape.rules, packs_ep_groups=packs))
        yield f"cluster.placement={name}" + " (set)" * (placed == shape), _placed(placed, devices)


def _ep_group(plan: OwnLoopPlan, ep_group: int, length: int) -> str:
    ep_groups, experts = plan.ep_groups, plan.experts
    assert ep_groups is not None
    words = [counted(sum(replica.degree for replica in plan.by_ep_group[ep_group]), "slot")]
    if experts is not None:
        owners = experts.layout.replica(ep_group)
        atoms = [owners.shards.local_atoms(ep_groups.axis, slot) for slot in owners.active]
        owned = " to ".join(map(str, sorted({min(atoms), max(atoms)})))
        words.append(f"each with {owned} of {ep_groups.atoms} {axis_name(ep_groups.axis)}")
        words += [f"and {counted(ep_groups.mirrors, 'mirror')}"] if ep_groups.mirrors else []
    if ep_groups.context > 1:
        cuts = (ep_groups.positions(group, length) for group in plan.context_groups(ep_group))
        sizes = dict.fromkeys(" + ".join(str(sum(map(len, rank))) for rank in cut) for cut in cuts)
        words.append(f"tokens per CP rank {' or '.join(few(sizes))}")
    return ", ".join(words)


def _placed(shape: JobShape, devices: Sequence[DeviceId]) -> str:
    """Describe how many nodes an EP group spans, and the effect of losing the first node."""
    shape = with_best_mirror_ring(shape, devices)
    assert shape.ep_groups is not None
    preferred, size = preferred_devices(shape, devices), shape.ep_groups.size
    nodes: defaultdict[tuple[int, int], set[int]] = defaultdict(set)
    for place, device in preferred.items():
        nodes[place.replica // size, place.stage].add(device.node)
    spans = f"each stage of an EP group spans {counted(max(map(len, nodes.values())), 'node')}"
    if shape.ep_groups.mirrors and (near := on_one_node(shape.ep_groups, preferred)[0]):
        spans += f", {counted(near, 'mirror')} on the owner's node"
    left = [device for device in devices if device.node or device in preferred.values()]
    plans = plans_after(
        shape, left, [place for place, device in preferred.items() if not device.node]
    )
    if isinstance(plans, NoPlan):
        return f"{spans}; without node0, the job needs a checkpoint or ends"
    return f"{spans}; without node0, throughput is {plans.after.throughput:.1%}"
