"""Removes a GPU that is proven to compute wrongly. This module is pure.

A proof relies on a bound for rounding errors, or on deterministic kernels. If that is wrong, all
GPUs that do the same work give proofs, and one of them has to be the first. So a proof makes *all*
ranks check more, which takes no longer than if one did, and gives each the same chance to be next.
A GPU with two proofs is removed once the others have had `TRIAL_STEPS` to follow. If many do, the
check is switched off and nobody is blamed.

Wrong products remove a GPU even if the job needs it, provided that other GPUs pass the same check.
On weaker evidence, such a job trains on with a warning until another GPU can replace it. So does a
later allocation that gets the GPU again, since it might otherwise never start.

The job then goes back to before the first proof of a GPU that it has removed (`rollbacks`).
The journal has all that the next leader or allocation needs, under the GPUs' physical names.

Each other GPU with a proof raises the bar by two proofs, though a rare bug in a kernel may still
hit one GPU twice first.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Final

from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.policy.restrictions import can_spare
from everstep.elastic.controller.results.rollbacks import Rollbacks
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.journal.entry import EntryId
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import (
    AnomalyEntry,
    CheckOffEntry,
    ChecksEntry,
    GpuProvenEntry,
    ProofEntry,
)
from everstep.elastic.protocol.messages import Anomaly, Fence
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.proofs import (
    ENOUGH_PROOFS,
    CheckLevel,
    CheckLevelChanged,
    ChecksReported,
    ProofKind,
    ProofsFound,
)
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId, FaultKind
from everstep.health.formatting import counted

TRIAL_STEPS: Final = 5
"""This covers a step each for the order, the late reading of a check and the late commit."""
FINAL_STEPS: Final = 100
"""A check that is wrong would accuse the successor of a removed GPU within so many steps."""
NEEDED_PROOFS: Final = 3 * ENOUGH_PROOFS
"""The proofs that remove a GPU that the job needs. If false ones are rare, one of n GPUs gives the
first two by a chance of 1/n, but all of these only by 1/n**5."""
WINDOWS_KEPT: Final = 30
"""How many times longer than a single proof a proven GPU or a failed check is remembered."""
FEW_PEERS: Final = 4
GPUS_PER_FAULT: Final = 8192
"""Each so many GPUs allow for one more faulty GPU in a day, at ten times the published rate."""
REPLACE_IT: Final = "have it replaced, and add a spare meanwhile"
REPORT_IT: Final = "run `everstep gpu-check`, and report its result to everstep's developers"


def many(gpus: int, stages: int) -> int:
    """Return how many GPUs must give proofs for the check itself to be in doubt.

    A cause in the software may concern only the GPUs of one pipeline stage.
    """
    return 2 if gpus <= FEW_PEERS * stages else 3 + gpus // GPUS_PER_FAULT


class Proofs:
    """The proofs against the GPUs of `job`, and what follows from them."""

    def __init__(self, job: Job, rollbacks: Rollbacks) -> None:
        self._job = job
        self._rollbacks = rollbacks
        self._seconds = job.anomalies.settings.transient_window_seconds
        self._seen: set[EntryId | None] = set()
        self._proofs: list[ProofEntry] = []
        """The proofs that still count, oldest first."""
        self._proven: dict[str, GpuProvenEntry] = {}
        self._off: dict[str, CheckOffEntry] = {}
        self._transient_at = -math.inf
        self._alone_in_replay: set[tuple[int, str]] = set()
        """The GPUs that alone gave proofs while all ranks checked all products, by generation."""
        self._fenced: set[Member] = set()
        self._needed: dict[DeviceId, object] = {}
        """The GPUs that the job could not spare, with its workers at the time."""
        self._told: CheckLevel | None = CheckLevel()
        self._banned_for: object = None
        self._checks: ChecksReported | None = None

    # The evidence.

    def recall(self, journaled: Journaled, now: float) -> None:
        """Take over what earlier leaders and allocations have found."""
        self._proofs = journaled.of(ProofEntry)
        self._seen = {entry.identity for entry in self._proofs}
        self._proven = {entry.gpu: entry for entry in journaled.of(GpuProvenEntry)}
        # Retention spares the checkpoint before a proof only for as long as that counts.
        recent = (it for it in journaled.of(GpuProvenEntry) if it.found_at > now - self._seconds)
        self._rollbacks.recall_faulty(recent, journaled)
        for off in journaled.of(CheckOffEntry):
            self._switch_off(off)
        for failure in journaled.of(FailureEntry):
            self.record_failure(failure)
        anomalies = journaled.of(AnomalyEntry)
        times = [it.diagnosed_at for it in anomalies if it.diagnosis == Diagnosis.TRANSIENT]
        self._transient_at = max(times, default=-math.inf)
        if times or self._seen:
            self._told = None
        self._forget_old(now)

    def record_checks(self, report: ChecksReported) -> list[Effect]:
        """Journal which checks the ranks run, unless they only repeat that."""
        is_news, self._checks = report != self._checks, report
        return [ChecksEntry(generation=report.generation, checks=report.checks)] if is_news else []

    def record(self, found: ProofsFound, now: float) -> list[Effect]:
        """Journal the proofs that are news, and switch off a check that many GPUs fail."""
        device = found.member.device
        gpu = self._job.members.physical_names()[device]
        result: list[Effect] = []
        for number, proof in found.proofs.items():
            entry = ProofEntry(
                generation=found.generation,
                device=str(device),
                number=number,
                gpu=gpu,
                kind=proof.kind,
                step=proof.step,
                operation=proof.operation,
                wrong=str(proof.wrong),
                right=str(proof.right),
                found_at=now,
                found_in=max(proof.step, self._job.step_in_flight()),
            )
            result += self._add(entry, now)
        return result

    def _add(self, entry: ProofEntry, now: float) -> list[Effect]:
        self._forget_old(now)
        is_known = entry.identity in self._seen
        is_settled = entry.kind in self._off or entry.gpu in self._proven
        if is_known or is_settled or entry.gpu in self._with_enough(entry.kind, NEEDED_PROOFS):
            return []
        self._seen.add(entry.identity)
        self._proofs.append(entry)
        return [entry, *self._doubt_check(entry.kind, now)]

    def record_anomaly(self, anomaly: Anomaly, now: float) -> list[Effect]:
        """Check more after a transient error. Spare a GPU its trial if a replay has been one."""
        if anomaly.diagnosis is Diagnosis.TRANSIENT:
            self._transient_at = max(self._transient_at, anomaly.at)
        elif anomaly.diagnosis is Diagnosis.PERSISTENT and len(anomaly.suspects) == 1:
            self._alone_in_replay.add((anomaly.generation, str(anomaly.suspects[0].device)))
        elif anomaly.diagnosis is Diagnosis.CORRECT and anomaly.kind is AnomalyKind.WEIGHTS:
            return self._withdraw_flips(anomaly.step, now)
        is_flip = anomaly.kind is AnomalyKind.WEIGHTS and anomaly.diagnosis is Diagnosis.TRANSIENT
        # Only a job that goes back finds out whether the script makes that change itself.
        return self._record_flip(anomaly, now) if is_flip and anomaly.has_stopped else []

    def _record_flip(self, anomaly: Anomaly, now: float) -> list[Effect]:
        device = anomaly.member.device
        entry = ProofEntry(
            generation=anomaly.generation,
            device=str(device),
            # A flip ends the plan, and a rank counts its other proofs from 1.
            number=0,
            gpu=self._job.members.physical_names()[device],
            kind=ProofKind.FLIP,
            step=anomaly.step,
            operation=anomaly.reason,
            wrong="",
            right="",
            found_at=now,
            found_in=anomaly.step,
        )
        return self._add(entry, now)

    def _withdraw_flips(self, step: int, now: float) -> list[Effect]:
        """Switch the check off, since a flip that recurs after its rollback is an edit."""
        found = self._by_gpu(ProofKind.FLIP)
        gpus = tuple(gpu for gpu, proofs in found.items() if any(it.step == step for it in proofs))
        if not gpus or ProofKind.FLIP in self._off:
            return []
        entry = CheckOffEntry(
            generation=self._job.planned,
            kind=ProofKind.FLIP,
            gpus=gpus,
            found_at=now,
            reason=f"the change after iteration {step} has recurred, so the script makes it",
        )
        self._switch_off(entry)
        return [entry]

    def record_failure(self, failure: FailureEntry) -> None:
        """Forget a GPU that was removed for an injected fault, so that healing brings it back."""
        if failure.kind != FaultKind.SDC or failure.fault is None:
            return

        def is_injected(entry: ProofEntry | GpuProvenEntry) -> bool:
            return entry.device == failure.device and entry.generation <= failure.generation

        self._proofs = [it for it in self._proofs if not is_injected(it)]
        self._proven = {gpu: it for gpu, it in self._proven.items() if not is_injected(it)}

    def _forget_old(self, now: float) -> None:
        since = now - WINDOWS_KEPT * self._seconds
        self._proofs = [it for it in self._proofs if it.found_at > now - self._seconds]
        self._proven = {gpu: it for gpu, it in self._proven.items() if it.found_at > since}
        self._off = {kind: it for kind, it in self._off.items() if it.found_at > since}

    def _by_gpu(self, kind: str) -> dict[str, list[ProofEntry]]:
        """Return the proofs of each GPU, except those whose case is closed."""
        found = defaultdict(list)
        for entry in self._proofs:
            if entry.kind == kind:
                found[entry.gpu].append(entry)
        return {gpu: it for gpu, it in found.items() if not self._is_final(gpu)}

    def _is_final(self, gpu: str) -> bool:
        """Return whether `FINAL_STEPS` without another proof have followed a GPU's conviction."""
        if (proven := self._proven.get(gpu)) is None:
            return False
        end = proven.last_step + FINAL_STEPS
        later = (it for it in self._proofs if it.found_at > proven.found_at)
        is_contested = any(it.kind == proven.kind and it.found_in < end for it in later)
        return self._job.step_in_flight() >= end and not is_contested

    def _with_enough(self, kind: str, count: int) -> dict[str, list[ProofEntry]]:
        """Return the GPUs with `count` proofs for each GPU that has any, and that many of these."""
        found = self._by_gpu(kind)
        bar = count * len(found)
        return {gpu: it[:bar] for gpu, it in found.items() if len(it) >= bar}

    # A check that is wrong.

    def _doubt_check(self, kind: str, now: float) -> list[Effect]:
        found = self._by_gpu(kind)
        if len(found) < many(len(self._job.placed), self._job.shape.stages):
            return []
        devices = ", ".join(few(proofs[0].device for proofs in found.values()))
        entry = CheckOffEntry(
            generation=self._job.planned,
            kind=kind,
            gpus=tuple(found),
            found_at=now,
            reason=f"{len(found)} GPUs have failed it ({devices}), so it is probably wrong itself",
        )
        self._switch_off(entry)
        return [entry]

    def _switch_off(self, off: CheckOffEntry) -> None:
        def stands(entry: ProofEntry | GpuProvenEntry) -> bool:
            is_same = entry.kind == off.kind and entry.gpu in off.gpus
            return not is_same or entry.found_at > off.found_at

        self._off[off.kind] = off
        self._proofs = list(filter(stands, self._proofs))
        self._proven = {gpu: it for gpu, it in self._proven.items() if stands(it)}
        self._rollbacks.faulty = list(filter(stands, self._rollbacks.faulty))

    # A GPU that is wrong.

    def check(self, now: float) -> list[Effect]:
        """Remove the GPUs whose trial is over, and keep the bans and the ranks up to date."""
        job = self._job
        self._forget_old(now)
        result: list[Effect] = []
        for kind in ProofKind:
            for gpu, proofs in self._with_enough(kind, ENOUGH_PROOFS).items():
                if gpu not in self._proven and self._is_trial_over(proofs[-1]):
                    result += self._convict(gpu, kind, now)
        self._update_bans()
        check_level = self._check_level(now)
        # A rank that is still starting might miss the order.
        if check_level != self._told and job.phases.current is Phase.RUNNING:
            self._told = check_level
            result.append(Send(CheckLevelChanged(self._job.planned, check_level, now)))
        return result

    def _is_trial_over(self, last: ProofEntry) -> bool:
        job = self._job
        if job.plan is None or job.ending is not None or job.step_in_flight() >= job.shape.steps:
            return False
        # The first flip stops all ranks, so a trial would show nothing.
        if last.kind == ProofKind.FLIP or self._was_alone_in_replay(last.gpu):
            return True
        first = last.found_in if last.generation == self._job.planned else job.plan.resume_step
        return job.step_in_flight() >= first + TRIAL_STEPS

    def _was_alone_in_replay(self, gpu: str) -> bool:
        own = (it for it in self._proofs if it.gpu == gpu)
        return any((it.generation, it.device) in self._alone_in_replay for it in own)

    def _needs(self, device: DeviceId) -> bool:
        # The planner is slow for a large job, and this is asked at every tick.
        job = self._job
        workers = job.members.changes, job.members.starting(), job.planned
        if self._needed.get(device) != workers and can_spare(job, job.situation(), {device}):
            return False
        self._needed[device] = workers
        return True

    def _convict(self, gpu: str, kind: str, now: float) -> list[Effect]:
        """Convict a GPU, unless that would stop the job and more proofs are needed for it."""
        job = self._job
        proofs = self._by_gpu(kind)[gpu]
        last = proofs[-1]
        present = self._devices([gpu]).get(gpu)
        device = present or DeviceId.parse(last.device)
        worker = job.members.workers().get(device) if present else None
        is_needed = worker in job.placed and self._needs(device)
        is_fatal = is_needed and kind == ProofKind.PRODUCT and len(job.placed) > 1
        is_sure = gpu in self._with_enough(kind, NEEDED_PROOFS) or self._was_alone_in_replay(gpu)
        if is_fatal and not is_sure:
            return []
        stays = is_needed and not is_fatal
        first = min(it.step for it in self._proofs if it.gpu == gpu)
        entry = self._proven[gpu] = GpuProvenEntry(
            generation=self._job.planned,
            device=str(device),
            gpu=gpu,
            kind=kind,
            step=first,
            last_step=max(last.step, job.step_in_flight()),
            checkpoint=next((it.step for it in job.saves.usable if it.step < first), None),
            stays=stays,
            rolls_back=not stays,
            found_at=now,
            reason=f"{counted(len(proofs), 'proof')} of wrong results; {last.finding}",
        )
        if entry.rolls_back:
            self._rollbacks.faulty.append(entry)
        if worker is None:
            # An anomaly would blame whatever GPU has its number now.
            return [entry]
        entries: list[Effect] = [entry, _as_anomaly(entry, proofs[0].found_at)]
        if stays:
            return entries
        self._fenced.add(worker)
        return [Send(Fence(worker, FaultKind.SDC, entry.reason)), *entries]

    def _devices(self, gpus: Collection[str]) -> dict[str, DeviceId]:
        names = self._job.members.physical_names() if gpus else {}
        return {name: device for device, name in names.items() if name in gpus}

    def _update_bans(self) -> None:
        """Ban each proven GPU under its present number, since a fence ends with the agent."""
        known = self._job.members.changes, *self._proven, *self._off
        if known == self._banned_for:
            return
        self._banned_for = known
        wanted = list(self._bans())
        bans = [it for it in self._job.bans.active if it.remedy in (REPLACE_IT, REPORT_IT)]
        for ban in bans:
            if replace(ban, is_in_use=False) not in wanted:
                self._job.bans.lift(ban)
        for ban in wanted:
            if not any(replace(it, is_in_use=False) == ban for it in bans):
                self._job.bans.add(ban)

    def _bans(self) -> Iterator[Ban]:
        seconds = WINDOWS_KEPT * self._seconds
        for gpu, device in self._devices(self._proven).items():
            # Until its worker is gone, the job would seem to need it.
            if self._job.members.workers().get(device) not in self._fenced:
                entry = self._proven[gpu]
                yield Ban(
                    subject=Subject.GPUS,
                    source=Source.WRONG_RESULTS,
                    reason="proofs that it computes wrongly",
                    remedy=REPLACE_IT,
                    devices=(str(device),),
                    until=entry.found_at + seconds,
                    generation=entry.generation,
                )
        for off in self._off.values():
            yield Ban(
                subject=Subject.FEATURE,
                source=Source.BUG,
                feature=f"the check of {off.kind}s",
                reason=off.reason,
                remedy=REPORT_IT,
                until=off.found_at + seconds,
                generation=max(1, off.generation),
            )

    # The next plan.

    def faulty(self) -> frozenset[DeviceId]:
        """Return the GPUs that are proven faulty, or on trial."""
        on_trial = (gpu for kind in ProofKind for gpu in self._with_enough(kind, ENOUGH_PROOFS))
        return frozenset(self._devices({*self._proven, *on_trial}).values())

    def annotate_plan(self, plan: Plan, now: float) -> Plan:
        """Tell the ranks of `plan` how closely to check."""
        self._told = self._check_level(now)
        return replace(plan, megatron=replace(plan.megatron, check_level=self._told))

    def _check_level(self, now: float) -> CheckLevel:
        first_steps = {it.gpu: it.step for it in reversed(self._proofs)}
        is_open = not first_steps.keys() <= self._proven.keys()
        latest = max((it.found_at for it in self._proven.values()), default=-math.inf)
        # A proven GPU explains the transient errors before it.
        is_unexplained = max(latest, now - self._seconds) < self._transient_at
        return CheckLevel(
            is_raised=is_open or is_unexplained,
            off=tuple(kind for kind in ProofKind if kind in self._off),
            doubtful_since=max(first_steps.values(), default=None),
        )


def _as_anomaly(entry: GpuProvenEntry, began_at: float) -> AnomalyEntry:
    """Return the entry from which the summary, the report and the log of bad nodes learn of it."""
    return AnomalyEntry(
        id=f"{entry.generation}.{entry.step}.{entry.device}",
        step=entry.step,
        generation=entry.generation,
        kind=entry.kind,
        diagnosis=Diagnosis.PERSISTENT,
        action=Remedy.CONTINUE if entry.stays else Remedy.FENCE,
        device=entry.device,
        began_at=began_at,
        diagnosed_at=entry.found_at,
        reason=entry.reason,
    )
