"""Turns a job's workers and bans into the planner's input."""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import replace
from typing import Final

from everstep.elastic.controller.state.job import Job
from everstep.elastic.controller.workers.bans import banned_gpus
from everstep.elastic.planning.planner import Restart, plan_restart
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

SUSPECTS_TRAIN: Final = "GPUs with wrong results are in use, and guests skip Megatron's checks"
_LAST_RESORTS: Final = Source.QUARANTINE, Source.STRAGGLER
"""The bans that the planner itself gives up when it needs their GPUs, and before all others."""


def situation_of(job: Job) -> PlannerInput:
    """Return the workers of `job`, and the GPUs to use only as a last resort."""
    members = job.members
    reruns = job.pending_reruns
    degraded = members.degraded() | job.scaling.vacated | _without_storage(job)
    asked = members.asked_to_leave() | job.bans.gpus(Source.STRAGGLER)
    leaving = members.leaving() | reruns.devices
    return PlannerInput(
        generation=job.generation,
        workers=members.workers(),
        history=job.plans,
        rendezvous=members.rendezvous,
        preferred=members.preferred,
        quarantined=_quarantined(job),
        leaving=leaving | asked | degraded,
        degraded=degraded - asked - leaving,
        asked=asked - leaving,
        suspects=reruns.devices - members.leaving() - asked,
        left_out=reruns.left_out,
        is_resized=job.scaling.is_resized(job.shape),
        bad_nodes=members.nodes_on(job.shape.bad_hosts),
        damaged_nodes=members.damaged_nodes(),
    )


def _without_storage(job: Job) -> frozenset[DeviceId]:
    """Return the GPUs of the unused nodes whose storage alone hangs."""
    if not job.storage.nodes or job.storage.is_widespread:
        return frozenset()
    nodes = job.storage.nodes.keys() - {member.device.node for member in job.placed}
    return frozenset(device for device in job.members.devices if device.node in nodes)


def _quarantined(job: Job) -> frozenset[DeviceId]:
    """Return the quarantined GPUs whose workers have no rank. The first plan avoids none."""
    held = job.bans.gpus(Source.QUARANTINE)
    if not held or not job.plans:
        return frozenset()
    return held - {member.device for member in job.placed & job.members.alive()}


class Restrictions:
    """Keeps the plans of `job` from what is banned, except for the GPUs that it needs."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._chosen_for: object = None
        self._spared: Sequence[Ban] = ()

    def applied_to(self, situation: PlannerInput, bans: Sequence[Ban]) -> PlannerInput:
        """Return `situation` with the `bans`."""
        job = self._job
        rules = job.shape.megatron
        if job.step_in_flight() <= rules.first_step:
            bans = (*rules.wrong_layouts, *bans)
        situation = _without_features(situation, bans, job.shape.replicas)
        suspects = [ban for ban in bans if ban.devices and ban.source not in _LAST_RESORTS]
        if not suspects:
            return situation
        # The choice takes a tenth of a second on 16,384 GPUs, and a waiting job asks at every tick.
        known = bans, job.shape, job.members.changes, job.members.starting()
        if known != self._chosen_for:
            self._spared = self._choose(situation, suspects)
            self._chosen_for = known
        if any(ban.source is Source.WRONG_RESULTS and ban not in self._spared for ban in suspects):
            situation = replace(situation, guests_paused=SUSPECTS_TRAIN)
        avoided = banned_gpus(self._spared)
        return replace(
            situation,
            # Otherwise they would be the last resort while better workers are still starting.
            workers={gpu: it for gpu, it in situation.workers.items() if gpu not in avoided},
            leaving=situation.leaving | avoided,
            asked=situation.asked | (avoided - situation.leaving),
            degraded=situation.degraded - avoided,
        )

    def _choose(self, situation: PlannerInput, bans: Sequence[Ban]) -> Sequence[Ban]:
        """Return the bans whose GPUs the job can do without, preferring the last ones."""
        if can_spare(self._job, situation, banned_gpus(bans)):
            return bans
        spared: list[Ban] = []
        for ban in reversed(bans):
            if can_spare(self._job, situation, banned_gpus([*spared, ban])):
                spared.append(ban)
        return spared


def can_spare(job: Job, situation: PlannerInput, devices: Set[DeviceId]) -> bool:
    """Return whether the job can train without `devices`, once its new workers are ready."""
    return throughput_without(job, situation, devices) > 0


def throughput_without(job: Job, situation: PlannerInput, devices: Set[DeviceId]) -> float:
    """Return the job's relative throughput without `devices`, or 0 if it could not train."""
    members = job.members
    every = {**members.workers(), **{gpu: Member(gpu, 0) for gpu in members.starting()}}
    gone = members.leaving().union(devices)
    workers = {gpu: member for gpu, member in every.items() if gpu not in gone}
    restart = Restart(RestorePoint(-1), -1, members.agents)
    plan = plan_restart(job.shape, replace(situation, workers=workers), restart)
    return plan.throughput if isinstance(plan, Plan) else 0.0


def _without_features(situation: PlannerInput, bans: Sequence[Ban], replicas: int) -> PlannerInput:
    for ban in bans:
        match ban.subject:
            case Subject.REDUCED_TP:
                situation = replace(situation, guests_refused=ban.reason)
            case Subject.MICROBATCH_GROUP:
                situation = replace(situation, keeps_microbatch_group=True)
            case Subject.SMALL_LAYOUTS | Subject.FEWER_REPLICAS:
                fewest = ban.replicas + 1 if ban.replicas else replicas
                if fewest > situation.fewest_replicas:
                    situation = replace(situation, fewest_replicas=fewest, why_not_fewer=ban.reason)
            case _:
                pass
    return situation
