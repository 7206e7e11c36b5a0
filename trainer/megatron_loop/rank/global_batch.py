"""Turns a plan into the hooks that divide each step's samples among the running replicas."""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction

from everstep.elastic.protocol.deferral import Deferral
from everstep.elastic.protocol.interleaving import Interleaving
from everstep.trainer.megatron_loop.adapter import features, hooks
from everstep.trainer.megatron_loop.adapter.bridge import fewer_replicas as bridge_fewer_replicas
from everstep.trainer.megatron_loop.adapter.fewer_replicas import world as fewer_replicas
from everstep.trainer.megatron_loop.adapter.fewer_replicas.batch import BatchPlan, Guests, Replicas
from everstep.trainer.megatron_loop.adapter.fewer_replicas.smaller_batches import SmallerBatches
from everstep.trainer.megatron_loop.adapter.mimo import fewer_replicas as mimo_fewer_replicas
from everstep.trainer.megatron_loop.adapter.mimo.grids import SmallerGrids
from everstep.trainer.megatron_loop.base.assignment import Assignment
from everstep.trainer.model.megatron_shape import module_grids


def divide_global_batch(assignment: Assignment) -> Callable[[], Replicas]:
    """Make Megatron split the global batch among the replicas that are running now.

    The number of data-parallel replicas may have changed since the job started.
    """
    config, plan = assignment.config, _batch_plan(assignment)
    why_exact = "" if plan.deferral.is_exact else features.why_exact_batch()
    if why := features.why_not_fewer(is_mimo=bool(config.megatron.modules)) or why_exact:
        # The job file was written with another Megatron than this node has.
        raise RuntimeError(
            f"The job cannot change its number of replicas, because {why}. Generate the job file "
            "again in the job's environment, with `everstep megatron --dry-run`."
        )
    replicas = _attach(assignment, plan)
    # A guest gets its counters from the full replicas.
    if not (plan.deferral.is_exact or assignment.guest):
        hooks.attach(SmallerBatches(replicas))
    return replicas


def _attach(assignment: Assignment, plan: BatchPlan) -> Callable[[], Replicas]:
    config = assignment.config
    if config.megatron.bridge:
        return bridge_fewer_replicas.attach(config.parallel.devices, plan)
    if modules := module_grids(config):
        return mimo_fewer_replicas.attach(modules, assignment.plan.rows)
    # Colocated MIMO modules have grids that span all ranks.
    hooks.attach(SmallerGrids({range(config.parallel.devices): range(len(assignment.world))}))
    degree = Fraction(assignment.degree, config.parallel.tensor)
    return fewer_replicas.attach(config.parallel.devices, plan, degree)


def _batch_plan(assignment: Assignment) -> BatchPlan:
    config, guests, own = assignment.config, assignment.plan.guests, assignment.guest
    deferral, group = Deferral.of(assignment.snapshots), assignment.snapshots.microbatch_group
    if own:
        pipeline = config.parallel.pipeline, config.megatron.microbatch_group
        group = Interleaving(*pipeline, largest=own.microbatches).group_for(own.microbatches)
    batch = config.train.global_batch_size // config.train.micro_batch_size
    shares = tuple((len(it.replicas) // config.megatron.context, it.microbatches) for it in guests)
    of_guests = Guests(shares, batch - deferral.usual, guests.index(own) if own else None)
    return BatchPlan(of_guests, group, deferral, batch, assignment.plan.left_out)
