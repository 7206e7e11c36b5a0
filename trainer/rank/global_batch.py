"""Turns a plan into the hooks that divide each step's samples among the running replicas."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from fractions import Fraction

from everstep.elastic.planning.costs.cuda_graphs import why_eager
from everstep.elastic.planning.costs.memory import Fit
from everstep.elastic.protocol.deferral import Deferral
from everstep.elastic.protocol.interleaving import Interleaving
from everstep.trainer.adapter import features
from everstep.trainer.adapter.mimo import fewer_replicas as mimo_fewer_replicas
from everstep.trainer.adapter.mimo.grids import SmallerGrids
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.features.fewer_replicas import on_bridge as bridge_fewer_replicas
from everstep.trainer.features.fewer_replicas import world as fewer_replicas
from everstep.trainer.features.fewer_replicas.batch import BatchPlan, Guests, Replicas
from everstep.trainer.features.fewer_replicas.varying_batches import VaryingBatches
from everstep.trainer.hooks import hooks
from everstep.trainer.model.job_shape import module_grids


def divide_global_batch(assignment: RankContext) -> Callable[[], Replicas]:
    """Make Megatron split the global batch among the replicas that are running now.

    The number of data-parallel replicas may have changed since the job started.
    """
    config = assignment.config
    plan = batch_plan(assignment)
    why_exact = "" if plan.deferral.is_exact else features.why_exact_batch()
    lacking = features.why_not_fewer(
        is_mimo=bool(config.megatron.modules), has_experts=bool(config.megatron.expert_sizes)
    )
    if why := lacking or why_exact:
        # The job file was written with another Megatron than this node has.
        raise RuntimeError(
            f"The job cannot change its number of replicas, because {why}. Generate the job file "
            "again in the job's environment, with `everstep megatron --dry-run`."
        )
    replicas = _attach(assignment, plan)
    # A guest gets its counters from the full replicas.
    if not (plan.deferral.is_exact or assignment.guest):
        hooks.attach(VaryingBatches(replicas))
    return replicas


def _attach(assignment: RankContext, plan: BatchPlan) -> Callable[[], Replicas]:
    config = assignment.config
    if config.megatron.bridge:
        return bridge_fewer_replicas.attach(config.parallel.devices, plan)
    if modules := module_grids(config):
        return mimo_fewer_replicas.attach(modules, assignment.plan.rows)
    # Colocated MIMO modules have grids that span all ranks.
    hooks.attach(SmallerGrids({range(config.parallel.devices): range(len(assignment.world))}))
    gpus = len(assignment.plan.rows[assignment.place.replica])
    size = Fraction(gpus, config.parallel.tensor * config.parallel.pipeline)
    return fewer_replicas.attach(config.parallel.devices, plan, size)


def batch_plan(assignment: RankContext) -> BatchPlan:
    """Return what the plan and the job's settings say about this rank's microbatches."""
    config = assignment.config
    guests = assignment.plan.guests
    own = assignment.guest
    train = config.train
    planned = assignment.megatron
    fit = Fit(planned.recomputed, planned.microbatch_group)
    catch_up_fit = None
    if own:
        stages = own.stages or config.parallel.pipeline
        usual = config.megatron.microbatch_group
        interleaving = Interleaving(stages, own.stages or usual, largest=own.microbatches)
        fit = Fit(own.recomputed, interleaving.group_for(own.microbatches))
    elif planned.caught_up:
        catch_up_fit = Fit(planned.catch_up_recomputed, planned.catch_up_group)
    batch = train.global_batch_size // train.micro_batch_size
    shares = tuple((len(it.replicas) // config.megatron.context, it.microbatches) for it in guests)
    plan = BatchPlan(
        guests=Guests(shares, batch - planned.deferred, guests.index(own) if own else None),
        fit=fit,
        catch_up_fit=catch_up_fit,
        deferral=Deferral.of(planned),
        largest_batch=batch,
        left_out=assignment.plan.left_out,
        micro_batch_size=train.micro_batch_size,
        steps=train.steps,
        last_sample=samples_before(train, train.steps),
    )
    return replace(plan, keeps_graphs=not own and _keeps_graphs(assignment, plan))


def _keeps_graphs(assignment: RankContext, plan: BatchPlan) -> bool:
    megatron = assignment.config.megatron
    stages = assignment.config.parallel.pipeline
    if megatron.cuda_graphs is None:
        return False
    real = len(plan.guests.microbatch_range(plan.largest_batch))
    each, rest = divmod(real, len(assignment.plan.full_tp_replicas) // megatron.context)
    padded = Interleaving(stages, megatron.microbatch_group, plan.fit.group).padded(max(1, each))
    return not why_eager(
        megatron.cuda_graphs,
        plan.fit,
        has_dummies=bool(rest) or padded > each,
        has_guests=bool(plan.guests.shares),
        batch_varies=not plan.deferral.is_exact,
    )
