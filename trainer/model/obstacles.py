"""Finds what limits a job's level of protection."""

from __future__ import annotations

from math import lcm

from everstep.elastic.planning.protection import Obstacles
from everstep.elastic.planning.shape.job_shape import (
    ScriptRules,
)
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import job_shape


def obstacles_of(config: RunConfig) -> Obstacles:
    """Return what limits the job's level of protection, as far as its settings show."""
    megatron = config.megatron
    why_not = megatron.why_not
    rules = job_shape(config).megatron
    if why_not.hooks:
        return Obstacles(hooks=why_not.hooks)
    why_not_fewer = why_not.fewer_replicas or ""
    if not why_not_fewer and rules.fewest_replicas >= config.parallel.replicas:
        why = rules.why_not_fewer or "the job has a single replica"
        spares = _spares_for_a_gpu(config, rules)
        why_not_fewer = f"{why}, so a lost GPU needs {spares}; run more data-parallel replicas"
    why_no_guests = rules.why_no_guests
    tensor = config.parallel.tensor
    # Expert-parallel replicas can also continue without one of them, at the same TP degree.
    shares_experts = megatron.replicas_together > megatron.context
    guests = megatron.guests
    may_be_shorter = config.parallel.pipeline > 1 and guests.model and not why_not.fewer_stages
    if not (why_no_guests or shares_experts or may_be_shorter) and min(guests.degrees) >= tensor:
        why_no_guests = why_not.other_degrees or (
            "there is no lower TP degree than 1; use tensor parallelism, if the model needs it"
        )
    return Obstacles("", megatron.without_snapshots, why_not_fewer, why_no_guests)


def _spares_for_a_gpu(config: RunConfig, rules: ScriptRules) -> str:
    tensor = 1 if config.cluster.tensor_across_nodes else config.parallel.tensor
    # These ranks can only move together.
    ranks = lcm(tensor, rules.neighbors or 1)
    if ranks == 1:
        return "1 spare GPU (cluster.spare_devices)"
    near = "on its own node" if rules.neighbors_share_host else "in its own NVLink domain"
    return f"{ranks} spare GPUs (cluster.spare_devices), or 1 {near}"
