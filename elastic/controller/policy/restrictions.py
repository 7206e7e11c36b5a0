"""Turns a job's bans into the planner's input."""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import replace
from typing import Final

from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.planner import Restart, plan_restart
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

SUSPECTS_TRAIN: Final = "GPUs with wrong results are in use, and guests skip Megatron's checks"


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
        # The planner has its own rules for quarantined GPUs and stragglers.
        sources = Source.FAILURES, Source.WRONG_RESULTS, Source.PAIR_TEST, Source.TRIAL
        suspects = [ban for ban in bans if ban.devices and ban.source in sources]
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


def banned_gpus(bans: Sequence[Ban]) -> frozenset[DeviceId]:
    """Return the GPUs that any of the `bans` covers."""
    return frozenset(DeviceId.parse(name) for ban in bans for name in ban.devices)
