"""Reports the ranks that caused a deadlock as failed. This module is pure.

Otherwise they would be stopped like healthy ranks, no failure would be counted, and a GPU that
hangs repeatedly would never be quarantined.

A rank whose GPU hangs in a kernel looks like its neighbors, since their hosts have launched the
same collectives and none has finished them. Telling them apart would take a CUDA event before every
collective. But a recovery in place aborts all communicators, which frees the GPUs that were only
waiting. So the one rank that still cannot leave its step is at fault, if its GPU has not drained.
Otherwise only its host is stuck, for example in an abort, and a new process cures that.

An abort that fails to end NCCL's own kernel looks like a hung GPU. No such GPU is found without
recovery in place, or if a rank blocks with the GIL.
"""

from __future__ import annotations

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.base.journal_entries import hang_entry
from everstep.elastic.controller.policy.evidence import FailureEvidence
from everstep.elastic.controller.state.job import Job
from everstep.elastic.protocol.attempts import Error, ErrorKind
from everstep.elastic.protocol.journal.failures import StalledEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.messages import Fence
from everstep.health.events import DeviceId, FaultKind
from everstep.health.hangs import Cause, Hang, StackSnapshot


class HungRanks:
    """The culprits of the deadlocks in `job`."""

    def __init__(self, job: Job, evidence: FailureEvidence) -> None:
        self._job = job
        self._evidence = evidence
        self._suspects: dict[DeviceId, StackSnapshot] = {}
        """The ranks of a deadlock in which all seemed to wait, until they have stopped."""

    def after_deadlock(self, hang: Hang | None, now: float) -> list[Effect]:
        """Order the ranks killed whose hosts are stuck, once the recovery has been announced."""
        if hang is not None and hang.cause is Cause.NETWORK:
            # No abort frees a rank that waits for storage or a compiler either.
            ranks = self._job.stalls.workers if self._job.stalls.is_in_step else ()
            self._suspects = {rank.device: rank for rank in ranks if not rank.is_rare}
        return self._blame(hang, now)

    def recall(self, journaled: Journaled, now: float) -> None:
        """Count a deadlock for which an earlier leader has stopped the ranks, which then forget."""
        job = self._job
        for stall in journaled.of(StalledEntry):
            if stall.generation == max(job.plans) < job.generation:
                self._evidence.add(Error(ErrorKind.HANG, stall.reason, now, is_late=True))

    def after_aborts(self, now: float) -> list[Effect]:
        """Order the worker of a hung GPU killed, once all ranks have stopped.

        If this returns anything, the next plan must wait for that failure.
        """
        job = self._job
        suspects = self._suspects
        self._suspects = {}
        late = [it for it in job.quiescence.answers.values() if it.is_late]
        # Several may wait for each other in kernels that no abort ends, such as DeepEP's.
        if len(late) != 1 or job.quiescence.lost:
            return []
        member = late[0].member
        if not late[0].is_gpu_busy or member.device not in suspects:
            return []
        job.quiescence.await_failure(member)
        hang = Hang(Cause.KERNEL, (suspects[member.device],))
        return [hang_entry(hang, job.step_in_flight()), *self._blame(hang, now)]

    def _blame(self, hang: Hang | None, now: float) -> list[Effect]:
        workers = self._job.members.workers()
        culprits = hang.named if hang and hang.cause in (Cause.STUCK, Cause.KERNEL) else ()
        devices = [rank.device for rank in culprits]
        text = str(hang or "all ranks wait for each other")
        self._evidence.add(Error(ErrorKind.HANG, text, now, devices=tuple(devices)))
        hung = (workers[device] for device in devices if device in workers)
        return [Send(Fence(member, FaultKind.HANG, str(hang), is_certain=True)) for member in hung]
