"""Decides when a job has enough workers for its first plan. This module is pure."""

from __future__ import annotations

from everstep.elastic.controller.workers.membership import Membership
from everstep.elastic.planning.placing.locality import needs_spares
from everstep.elastic.planning.shape.job_shape import JobShape, LaunchedNodes
from everstep.elastic.protocol.journal.job import LateStartEntry
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.formatting import duration

REGISTRATION_SECONDS = 60.0
"""The time after which a launch's missing agents and workers are taken for lost."""


class Start:
    """The wait for a job's first workers, which lasts up to `seconds`."""

    def __init__(self, members: Membership, seconds: float) -> None:
        self._members = members
        self.seconds = seconds
        self._needs_spares = False

    def is_due(self, shape: JobShape, waited: float) -> bool:
        """Return whether the job has everything that it needs to start training.

        If a GPU will never get a worker, a ready spare takes its place. Nor does the job wait for
        GPUs that a node lacks.
        """
        if self._has_all_it_can_get(shape.launched, waited):
            return True
        if self._members.may_grow:
            has_workers = self._members.complete
        else:
            absent = sum(len(agent.absent) for agent in self._members.agents.values())
            has_workers = self._staying() + absent >= len(self._members.preferred)
        return has_workers and not self._awaits_spares(shape)

    def _has_all_it_can_get(self, launched: LaunchedNodes | None, waited: float) -> bool:
        """Return whether the launch's nodes start no more workers, and these may be enough."""
        members = self._members
        if launched is None or not members.has_agent:
            return False
        if len(members.agents) < launched.count and waited < REGISTRATION_SECONDS:
            return False
        if any(agent.starting for agent in members.agents.values()) or members.starting():
            return False
        if self._staying() >= len(members.preferred):
            return True
        # No GPU of a node that has just booted is usable until its fabric manager runs.
        all_have_workers = all(len(it.ready) == len(it.devices) for it in members.agents.values())
        return launched.may_be_fewer and (all_have_workers or waited >= REGISTRATION_SECONDS)

    def _awaits_spares(self, shape: JobShape) -> bool:
        """Return whether spares are still starting, and bad nodes or NVLink domains need them."""
        members = self._members
        if not members.may_grow and all(agent.ready for agent in members.agents.values()):
            return False
        # The answer takes long in a large job, and each ready worker raises the question again.
        if not self._needs_spares:
            bad = set(members.nodes_on(shape.bad_hosts))
            uses_bad = any(device.node in bad for device in members.preferred.values())
            has_domains = bool(shape.megatron.fabrics)
            self._needs_spares = uses_bad or (
                has_domains and needs_spares(shape, members.preferred)
            )
        return self._needs_spares

    def without_late_workers(
        self, shape: JobShape, *, has_checkpoint: bool
    ) -> LateStartEntry | NoPlan:
        """Decide whether to start a job whose non-spare GPUs were not all ready in time.

        The job starts if spares replace all missing GPUs, or if it may start with fewer workers. A
        job with a checkpoint resumes with the workers that it has.
        """
        missing = ", ".join(map(str, self._members.missing())) or "spare GPUs"
        waited = duration(self.seconds)
        late = f"workers on {missing} were not ready {waited} after the start"
        staying = self._staying()
        there = f"{staying} of the {len(self._members.preferred)} required workers"
        if self._members.complete:
            remedy = "the job starts without them"
        elif staying >= len(self._members.preferred):
            remedy = "spares replace them"
        elif staying and has_checkpoint:
            remedy = f"the job resumes with {there}"
        elif staying and shape.start_seconds is not None:
            remedy = f"the job starts with {there}"
        else:
            remedy = "see their logs, or raise cluster.start_timeout_seconds"
            if shape.start_seconds is None:
                remedy = (
                    "see their logs, raise health.spawn_timeout_seconds, or set "
                    "cluster.start_timeout_seconds to start with fewer"
                )
            return NoPlan(f"{late}, and only {there} were ready; {remedy}")
        return LateStartEntry(reason=f"{late}; {remedy}")

    def _staying(self) -> int:
        """Return the number of ready workers whose nodes are not draining."""
        return len(self._members.workers().keys() - self._members.leaving())
