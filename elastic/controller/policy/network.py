"""Searches for the node behind hangs and lost connections that the pair test does not explain.

A link that fails now and then passes that test. The job then trains without some nodes at a time,
and each further failure clears those that were absent. If leaving out a group helps, it returns
when its ban ends, and is halved at the next failure.

The search begins with the nodes that joined last, and may cost no more throughput than the failures
do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Set
from itertools import pairwise
from statistics import median_low
from typing import Final

from msgspec.structs import replace

from everstep.elastic.controller.state.rates import DEVICE_SECONDS
from everstep.elastic.protocol.attempts import Error, NetworkFailure, NetworkRecord
from everstep.elastic.protocol.plan import Plan

REMEMBERED_SECONDS: Final = 24 * 3600.0
"""Failures that are at most this far apart may have the same cause."""
KEPT_FAILURES: Final = 6
FAILURE_SECONDS: Final = 600.0
"""What such a failure is assumed to cost: a timeout, the test, a recovery and repeated steps."""


def nodes_of(plan: Plan) -> frozenset[int]:
    """Return the nodes on which a plan has ranks."""
    return frozenset(member.device.node for member in plan.members)


def has_failed_before(record: NetworkRecord, at: float) -> bool:
    """Return whether a failure at this time repeats an earlier one."""
    return record.last_at is not None and at <= record.last_at + REMEMBERED_SECONDS


def with_newcomers(record: NetworkRecord, nodes: Set[int], at: float) -> NetworkRecord:
    """Add the `nodes` that have joined the training at this time."""
    joined = {node: then for node, then in record.joined if at <= then + REMEMBERED_SECONDS}
    return replace(record, joined=tuple((joined | dict.fromkeys(sorted(nodes), at)).items()))


def with_failure(
    record: NetworkRecord, error: Error, plan: Plan, *, has_trained: bool
) -> NetworkRecord:
    """Add an unexplained `error` of `plan`."""
    earlier = record.failures if has_failed_before(record, error.at) else ()
    suspects = nodes_of(plan).intersection(record.suspects)
    if not earlier or (has_trained and not suspects):
        # Once all are cleared, there is more than one cause, and the search starts over.
        earlier = ()
        suspects = nodes_of(plan)
    failures = (*earlier, _failure(error, plan))[-KEPT_FAILURES:]
    return replace(record, last_at=error.at, failures=failures, suspects=tuple(sorted(suspects)))


def _failure(error: Error, plan: Plan) -> NetworkFailure:
    own = next((place for place, member in plan.placement if member == error.member), None)
    if error.member is None or own is None:
        return NetworkFailure(error.at)
    peers = set()
    for ring in (
        [member for place, member in plan.placement if place.stage == own.stage],
        [member for place, member in plan.placement if place.replica == own.replica],
    ):
        nodes = [*dict.fromkeys(member.device.node for member in ring)]
        index = nodes.index(error.member.device.node)
        peers |= {nodes[index - 1], nodes[(index + 1) % len(nodes)]} - {nodes[index]}
    return NetworkFailure(error.at, error.member.device.node, tuple(sorted(peers)))


def usual_gap(record: NetworkRecord) -> float:
    """Return the usual time between the failures."""
    return median_low([later.at - one.at for one, later in pairwise(record.failures)] or [0.0])


def calm_seconds(record: NetworkRecord) -> float:
    """Return the time from the previous failure, or from a node's joining, to the latest one."""
    *earlier, latest = (failure.at for failure in record.failures)
    return latest - max([*earlier, *(at for _, at in record.joined)], default=latest)


def affordable_loss(gap: float, gpus: int) -> float:
    """Return the share of throughput that failures cost beyond the usual for this many GPUs."""
    return max(0.0, FAILURE_SECONDS * (1 / gap - gpus / DEVICE_SECONDS)) if gap > 0 else 1.0


def next_trial(
    record: NetworkRecord, can_afford: Callable[[Set[int]], bool]
) -> tuple[frozenset[int], str] | None:
    """Return the nodes to train without next, and why these, or None if there are none."""
    for group, why in _groups(record):
        nodes = sorted(group.intersection(record.suspects))
        size = (len(nodes) + 1) // 2
        while size:
            for chosen in frozenset(nodes[:size]), frozenset(nodes[-size:]):
                if can_afford(chosen):
                    return chosen, why
            size //= 2
    return None


def _groups(record: NetworkRecord) -> Iterator[tuple[set[int], str]]:
    """Yield groups of nodes that may include the faulty one, the most likely first."""
    if len(record.failures) < 2:
        return
    for time in sorted({at for _, at in record.joined}, reverse=True):
        yield {node for node, at in record.joined if at == time}, "the nodes that joined last"
    if len(record.failures) < 3:
        return
    reporters = Counter(it.reporter for it in record.failures if it.reporter is not None)
    peers = reporters + Counter(node for it in record.failures for node in it.peers)
    for counts, why in (
        (reporters, "the node that keeps reporting it"),
        (peers, "the peers of the nodes that report it"),
    ):
        for node, count in counts.most_common():
            if 2 * count > len(record.failures):
                yield {node}, why
    yield set(record.suspects), "all nodes in turn"
