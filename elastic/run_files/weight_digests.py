"""Adds up the checksums of their weights that the ranks of the frozen loop report. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.topology import Member

DIGEST_MODULUS = 1 << 64


def weight_digests(plan: OwnLoopPlan, reports: Sequence[StepDone]) -> tuple[tuple[int, str], ...]:
    """Return the checksum of each copy of the weights, with the number of its replica."""
    return _with_experts(plan, reports, _replica_digests(plan, reports))


def _replica_digests(plan: OwnLoopPlan, reports: Sequence[StepDone]) -> tuple[tuple[int, str], ...]:
    """Return a checksum of each replica's weights, for the replicas whose ranks have all reported.

    A replica whose ranks disagree on the replicated tensors gets "differs-within-replica". With the
    distributed optimizer, the result instead has one checksum per copy of the optimizer state:
    first the primary copy, then its backups.
    """
    found: list[tuple[int, str]] = []
    by_member = {report.member: report for report in reports if report.sharded_digest is not None}
    if plan.holders:
        return _copy_digests(plan, by_member)
    for replica, mates in plan.rows.items() if by_member else ():
        parts = {a.coordinate: by_member.get(a.member) for a in mates}
        sharded = [
            part.sharded_digest
            for part in parts.values()
            if part is not None and part.sharded_digest is not None
        ]
        if len(sharded) < len(mates):
            continue
        replicated = {
            (coordinate.stage, part.replicated_digest) for coordinate, part in parts.items() if part
        }
        if len(replicated) > plan.stages:
            # Ranks of one stage have different norm weights, so no digest can be right.
            found.append((replica, "differs-within-replica"))
            continue
        total = (sum(sharded) + sum(digest or 0 for _, digest in replicated)) % DIGEST_MODULUS
        found.append((replica, f"{total:016x}"))
    return tuple(found)


def _with_experts(
    plan: OwnLoopPlan, reports: Sequence[StepDone], dense: tuple[tuple[int, str], ...]
) -> tuple[tuple[int, str], ...]:
    """Extend the replicas' checksums of the dense weights to cover the expert weights too.

    If the copies of the experts disagree, the result has an extra checksum for each differing
    version.
    """
    if (
        not dense
        or plan.experts is None
        or any(digest.startswith("differs") for _, digest in dense)
    ):
        return dense
    by_member = {report.member: report.expert_digests for report in reports}
    found: defaultdict[tuple[int, int, int], list[int]] = defaultdict(list)
    for coordinate, member in plan.placement:
        held = zip(plan.experts.held[coordinate.slot_ref], by_member.get(member, ()), strict=False)
        for (ep_group, slot), digest in held:
            found[ep_group, coordinate.stage, slot].append(digest)
    # A mirror's report replaces a missing one. Without either, the EP group contributes no copy.
    copies = [
        sum(digests[copy % len(digests)] for digests in parts) % DIGEST_MODULUS
        for ep_group in plan.experts.layout.replicas
        if all(
            parts := [
                found[ep_group.replica, s, n] for s in range(plan.stages) for n in ep_group.active
            ]
        )
        for copy in range(max(map(len, parts)))
    ]
    return tuple(
        (number, f"{(int(digest, 16) + experts) % DIGEST_MODULUS:016x}")
        for turn, experts in enumerate(dict.fromkeys(copies))
        for number, digest in (dense[:1] if turn else dense)
    )


def _copy_digests(
    plan: OwnLoopPlan, by_member: Mapping[Member, StepDone]
) -> tuple[tuple[int, str], ...]:
    reports = [(coordinate, by_member.get(member)) for coordinate, member in plan.placement]
    known = [(coordinate.stage, report) for coordinate, report in reports if report is not None]
    if len(known) < len(reports):
        return ()
    replicated = {(stage, report.replicated_digest) for stage, report in known}
    if len(replicated) > plan.stages:
        return ((0, "differs-within-replica"),)
    whole = sum(digest or 0 for _, digest in replicated)
    own = {
        coordinate: report.sharded_digest or 0
        for coordinate, report in reports
        if report is not None
    }
    copies = (
        sum(own[coordinate] for replica in instance for coordinate, _ in plan.rows[replica])
        for instance in zip(*plan.holders, strict=True)
    )
    return tuple((n, f"{(total + whole) % DIGEST_MODULUS:016x}") for n, total in enumerate(copies))
