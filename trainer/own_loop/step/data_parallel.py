"""Connects a rank's DDP buckets with the other data-parallel replicas, as the plan specifies."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from torch import nn

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.ntp.common.send_recv import Message
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.model_metadata import EMBEDDING
from everstep.ntp.layout.roles import Roles
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.ntp.uneven.layout.buckets import in_backward_order
from everstep.ntp.uneven.sync.bucket_sync import BucketSync
from everstep.ntp.uneven.sync.bundles import Peers
from everstep.ntp.uneven.sync.ddp import DdpBucket
from everstep.ntp.uneven.sync.grad_sync import GradientSync
from everstep.ntp.uneven.sync.parameter_sync import ParameterSync
from everstep.trainer.own_loop.step.optim import Optimizer


def connect(
    plan: OwnLoopPlan,
    place: Coordinate,
    groups: ProcessGroups,
    held: Sequence[Optimizer],
    chunks: Sequence[nn.Module],
    specs: Sequence[TensorSpec],
    is_tied: bool,
) -> GradientSync:
    """Set up the data-parallel gradient reduction for the rank at `place`.

    `held` has the rank's optimizer for dense tensors, followed by its optimizers for experts.
    `specs` describes all tensors of the pipeline stage. `is_tied` is true if another stage also
    holds the embedding.
    """
    dense, *experts = held
    roles = Roles.of(plan.layout, plan.holders)
    peers = Peers(plan.layout, roles, place.slot_ref, plan.stage_ranks())
    sharded = [bucket for bucket in dense.buckets if not bucket.is_replicated]
    syncs = [
        _tensor_parallel(bucket, turn, peers, groups, groups.home)
        for turn, bucket in enumerate(sharded)
        if not bucket.is_frozen
    ]
    is_first = place.slot == dense.state.layout.active[0]
    replicated = (
        bucket for bucket in dense.buckets if bucket.is_replicated and not bucket.is_frozen
    )
    syncs += [_replicated(bucket, groups, is_first) for bucket in replicated]
    syncs += _experts(plan, place, groups, experts) if experts else []
    by_specs = {sync.bucket.specs: sync for sync in syncs}
    return GradientSync(
        [by_specs[bucket_specs] for bucket_specs in in_backward_order(list(by_specs), specs)],
        groups.stage.queues,
        dense.state.master.device,
        ParameterSync(sharded[::-1], chunks, peers, groups) if plan.holders and sharded else None,
        # A tied weight is complete only once its two stages' gradients are summed.
        late=frozenset({EMBEDDING} if is_tied else ()),
    )


def _tensor_parallel(
    bucket: DdpBucket, turn: int, peers: Peers, groups: ProcessGroups, copies: StableGroup | None
) -> BucketSync:
    # Two stages that share the embedding must add its gradients in the same order.
    turn = 0 if bucket.specs[0].name == EMBEDDING else turn
    bundles = peers.bundles(bucket, bucket.gradients, turn)
    return BucketSync(
        bucket,
        groups.stage,
        instance=groups.instance if bucket.part else None,
        copies=copies,
        has_guests=bool(peers.roles.guests),
        hosts=bundles if peers.is_guest else (),
        guests=() if peers.is_guest else bundles,
    )


def _replicated(bucket: DdpBucket, groups: ProcessGroups, is_first_slot: bool) -> BucketSync:
    """Set up the gradient all-reduce for a DDP bucket of tensors that are not TP-sharded.

    All ranks of the pipeline stage take part, so that all get bitwise equal results. If each TP
    rank has only a partial gradient of a tensor, all of them contribute. If each has the complete
    gradient, only one TP rank per replica contributes.
    """
    names = (spec.name for spec in bucket.specs if not is_first_slot and not spec.partial_gradient)
    copies = groups.stage if groups.stage.size() > 1 else None
    return BucketSync(bucket, groups.stage, copies=copies, zeroed=[*map(bucket.gradient, names)])


def _experts(
    plan: OwnLoopPlan, place: Coordinate, groups: ProcessGroups, held: Sequence[Optimizer]
) -> list[BucketSync]:
    """Build the syncs of the expert buckets, in which EP groups act as the replicas.

    A rank with an expert's backup copy (mirror) receives the reduced gradients before the commit
    vote, so it can run the optimizer step even if the expert's owner has died.
    """
    experts, ranks = plan.experts, plan.stage_ranks()
    assert experts is not None
    own, *mirrored = experts.held[place.slot_ref]
    owners = {copies[0]: ranks[ref] for ref, copies in experts.held.items()}
    mirrors = [ranks[ref] for ref, copies in experts.held.items() if own in copies[1:]]
    peers = Peers(experts.layout, Roles.of(experts.layout), own, owners)
    return [
        replace(
            _tensor_parallel(bucket, turn, peers, groups, groups.expert_home),
            mirrors=[Message(rank, bucket.gradients) for rank in mirrors],
            mirrored=[
                Message(owners[owner], copy.gradients)
                for owner, copy in zip(mirrored, copies, strict=True)
            ],
        )
        for turn, (bucket, *copies) in enumerate(zip(*(e.buckets for e in held), strict=True))
        if not bucket.is_frozen
    ]
