"""Counts errors against the GPUs that fail only now and then, and removes them. It is pure.

The counts are kept by physical GPU, in the store for the next leader and in the journal for the
next allocation. `error_counts` says when they are enough.

A GPU that alone can have computed the errors is removed as faulty. Several suspects are banned. If
they span replicas, or the job cannot spare them all, they take turns: a part is banned on trial,
until another error clears it.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Iterable, Sequence, Set
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.policy.restrictions import can_spare
from everstep.elastic.controller.results import error_counts
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy, WrongRun
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import AnomalyEntry, ErrorCountedEntry
from everstep.elastic.protocol.messages import Anomaly, Fence
from everstep.elastic.protocol.plan import Plan
from everstep.health.events import DeviceId, FaultKind
from everstep.health.formatting import counted, duration

FIND_IT: Final = "find the faulty GPU with `everstep health check`, and add spares meanwhile"
ON_TRIAL: Final = "other suspects still train, so if the errors stop, have these GPUs checked"
SPIKY_SECONDS: Final = 14 * 86_400.0
"""How long data counts as spiky after a spike that was no error. It must outlast a backoff."""
MAX_NAMES: Final = 12_000
"""The number of GPU names in all counted errors, so that they fit into one value of etcd."""


class FlakyGpus:
    """The errors that count against the GPUs of `job`."""

    def __init__(self, job: Job, policy: FailurePolicy) -> None:
        self._job = job
        self._policy = policy
        self._enough = job.anomalies.settings.transients_before_report
        self._seconds = job.anomalies.settings.transient_window_seconds
        self._spiky_until = -math.inf

    def _errors(self, now: float) -> list[ErrorCountedEntry]:
        return [it for it in self._policy.record.transients if it.seen_at > now - self._seconds]

    def _add(self, new: Iterable[ErrorCountedEntry], now: float) -> None:
        known = {it.anomaly: it for it in (*new, *self._policy.record.transients)}
        recent = (it for it in known.values() if it.seen_at > now - self._seconds)
        errors = sorted(recent, key=lambda it: it.seen_at)
        while sum(len(it.gpus) for it in errors) > MAX_NAMES:
            del errors[0]
        self._policy.keep_transients(errors)

    def _names(self) -> dict[DeviceId, str]:
        """Return a name for each GPU that stays the same if its node gets another number."""
        members = self._job.members
        names = {device: str(device) for device in members.devices}
        for device in members.devices:
            if agent := members.agents.get(device.node):
                names[device] = dict(agent.gpus).get(device) or f"{agent.host}/{device.index}"
        # Several agents may share a host.
        times = Counter(names.values())
        return {it: name if times[name] == 1 else str(it) for it, name in names.items()}

    def recall(self, journaled: Journaled, now: float) -> None:
        """Take over the counts of the run's earlier allocations."""
        self._add(journaled.of(ErrorCountedEntry), now)
        for entry in journaled.of(AnomalyEntry):
            self.record(entry)

    def record(self, entry: AnomalyEntry) -> None:
        """Note whether an anomaly shows that the job's data has spikes."""
        blames_gpus = entry.diagnosis in (Diagnosis.TRANSIENT, Diagnosis.PERSISTENT)
        if not blames_gpus and entry.action != Remedy.REDO:
            self._spiky_until = entry.diagnosed_at + SPIKY_SECONDS

    def ban_again(self, now: float) -> None:
        """Before the job's first plan, ban the GPUs that earlier allocations have blamed."""
        errors = self._errors(now)
        for number in range(len(errors)):
            self._remove_blamed(errors[: number + 1], None, now)

    def count(
        self,
        anomaly: Anomaly,
        plan: Plan,
        now: float,
        seen: WrongRun,
        *,
        is_exact: bool,
        has_repeated: bool = False,
    ) -> list[Effect]:
        """Count the error that was `seen` against its sources, unless it takes several."""
        sources = seen.sources
        if sources is not None and not sources:
            return []
        names = self._names()
        error = ErrorCountedEntry(
            anomaly=anomaly.id,
            seen_at=anomaly.at,
            gpus=tuple(names[device] for device in sorted(sources or ())),
            share=_share_of(set(sources or ()), plan),
            is_exact=is_exact,
            has_repeated=has_repeated,
            is_huge=seen.is_huge,
        )
        self._add([error], now)
        earlier = [it for it in self._errors(now) if it.anomaly != anomaly.id]
        if anomaly.remedy is Remedy.FENCE:
            # They are gone already, and the count keeps them out of the next allocation.
            self._lift_bans(error_counts.cleared_by(set(error.gpus), earlier))
            return [error]
        return [error, *self._remove_blamed([*earlier, error], plan, now)]

    def _remove_blamed(
        self, errors: Sequence[ErrorCountedEntry], plan: Plan | None, now: float
    ) -> list[Effect]:
        found = error_counts.blame(errors, self._enough)
        if found is None:
            return []
        self._lift_bans(error_counts.cleared_by(found.gpus, errors))
        suspects = sorted(device for device, name in self._names().items() if name in found.gpus)
        if not suspects:
            return []
        kind = "wrong result" if errors[-1].has_repeated else "transient error"
        evidence = f"{counted(found.errors, kind)} within {duration(self._seconds)}"
        part = self.sparable(self._of_one_replica(suspects, plan), now)
        worker = self._job.members.workers().get(suspects[0])
        is_faulty = found.is_proved and len(found.gpus) == 1 and found.errors >= self._enough
        if is_faulty and plan and worker and part:
            return [Send(Fence(worker, FaultKind.SDC, evidence))]
        # Other suspects may be on a node that has yet to join the job.
        is_on_trial = len(part or suspects) < len(found.gpus)
        ban = Ban(
            subject=Subject.GPUS,
            source=Source.WRONG_RESULTS,
            reason=evidence,
            remedy=ON_TRIAL if is_on_trial else FIND_IT,
            devices=tuple(map(str, part or suspects)),
            until=errors[-1].seen_at + self._seconds,
            generation=plan.generation if plan else max(1, self._job.generation),
            is_on_trial=is_on_trial or UNSET,
        )
        self._policy.ban(ban)
        return []

    def _of_one_replica(self, suspects: list[DeviceId], plan: Plan | None) -> list[DeviceId]:
        """Return the `suspects` in one replica. Those that `plan` does without come first."""
        shape = self._job.shape
        size = shape.tensor * shape.stages * shape.megatron.replicas_together
        if len(suspects) <= size:
            return suspects
        groups = groups_of(plan, shape, set(suspects)) if plan else []
        absent = sorted(set(suspects).difference(*groups))
        return absent[:size] or groups[0]

    def _lift_bans(self, cleared: Set[str]) -> None:
        devices = {str(device) for device, name in self._names().items() if name in cleared}
        for ban in self._policy.record.bans:
            if ban.source is Source.WRONG_RESULTS and devices.issuperset(ban.devices):
                self._policy.lift(ban)

    def sparable(self, devices: Sequence[DeviceId], now: float) -> list[DeviceId]:
        """Return `devices`, halved until the job can spare them. Those with most errors stay."""
        names = self._names()
        times = Counter(gpu for error in self._errors(now) for gpu in error.gpus)
        part = sorted(devices, key=lambda device: -times[names[device]])
        situation = dataclasses.replace(self._job.situation(now), guests_paused="GPUs are suspect")
        while part and not can_spare(self._job, situation, set(part)):
            del part[len(part) // 2 :]
        return part

    def has_counted(self, generation: int, step: int) -> bool:
        """Return whether an error was counted for a step of this plan."""
        errors = self._policy.record.transients
        return any(it.anomaly.startswith(f"{generation}.{step}.") for it in errors)

    def annotate_plan(self, plan: Plan, now: float) -> Plan:
        """Have the ranks of `plan` prepare for the next error, if one of their GPUs is suspect."""
        errors = self._errors(now)
        if not errors:
            return plan
        names = self._names()
        training = {names[it.device] for it in plan.members}
        is_spiky = now < self._spiky_until
        since = error_counts.suspicious_since(errors, training, has_spiky_data=is_spiky)
        until = 0.0 if since is None else since + self._seconds
        return replace(plan, megatron=replace(plan.megatron, watch_until=until))


def groups_of(
    plan: Plan, shape: JobShape, among: Set[DeviceId] | None = None
) -> list[list[DeviceId]]:
    """Return the GPUs of each group of replicas that exchange activations, or those `among`."""
    full = plan.full_tp_replicas
    size = shape.megatron.replicas_together
    groups = [full[first : first + size] for first in range(0, len(full), size)]
    found = []
    for replicas in groups + [guest.replicas for guest in plan.guests]:
        devices = (member.device for replica in replicas for _, member in plan.rows[replica])
        found.append([device for device in devices if among is None or device in among])
    return [devices for devices in found if devices]


def _share_of(devices: Set[DeviceId], plan: Plan) -> float:
    """Return an upper limit for the chance that bad data makes these GPUs' replicas stand out."""
    replicas = {place.replica for place, member in plan.placement if member.device in devices}
    if not replicas:
        return 1.0
    samples = dict(zip(plan.rows, plan.batch_split, strict=True))
    own = sum(samples[replica] for replica in replicas)
    # A small batch gets fewer bad samples, but each weighs more in it.
    return max(own / max(1, sum(plan.batch_split)), len(replicas) / len(samples))
