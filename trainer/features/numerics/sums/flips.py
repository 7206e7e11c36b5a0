"""Has the job go back if a bit flips in the optimizer's state between two updates.

The state is checked before each update, and after each copy of it that the job may come to rely on.
The thread that casts this rank's ballots reads the result, and casts no more after a flip. So
training waits for nothing, and yet no later vote commits a step or frees the last sound snapshot.

The script may edit the state. Only a change of a single bit that torch has not counted, as through
`.data`, is taken for a flip, and any larger damage passes for an edit. An edit that still looks
like a flip costs one recovery. When it recurs there, its proof is withdrawn and the check is
switched off. One that does not repeat remains a proof.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Final

from torch import Tensor

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.proofs import ProofKind
from everstep.elastic.run_files.output import say
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.cuda_calls import use_gpu
from everstep.trainer.base.host_copies import marker
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.numerics.sums.bit_sums import Changes, Flip
from everstep.trainer.features.numerics.sums.feature import SUMS, OptimizerSums
from everstep.trainer.hooks import hooks
from everstep.trainer.votes.votes import Votes

BY_SUMS: Final = 5
"""The number of a flip among a step's anomalies, after those in `reruns.Reruns`."""


class Flips:
    """A rank's checks of its optimizer's state during one plan. They begin with `watch`.

    `can_go_back` returns whether the job keeps any snapshots or checkpoints.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        interruption: Interruption,
        votes: Votes,
        can_go_back: Callable[[], bool],
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._interruption = interruption
        self._votes = votes
        self._can_go_back = can_go_back
        self._sums = OptimizerSums(list)
        self._changes = Changes()
        self._judged: Future[None] | None = None
        self._followed = assignment.plan.resume_step - 1
        """The newest step whose snapshot a check has followed."""
        self._has_recurred = False

    def watch(self, tensors: Callable[[], list[Tensor]]) -> None:
        """Check these tensors from the beginning of training on."""
        is_off = ProofKind.FLIP in self._assignment.megatron.check_level.off
        if self._assignment.config.rerun.enabled and not is_off:
            self._sums = OptimizerSums(tensors)
            hooks.attach(self._sums)

    def check(self, done: int, newest_snapshot: int) -> None:
        """Launch a check of the state after step `done`. The stream must wait for the snapshot."""
        is_doubtful = newest_snapshot > self._followed
        self._followed = newest_snapshot
        self._launch(done + 1, sound_before=newest_snapshot if is_doubtful else done + 1)

    @contextmanager
    def saving(self, step: int) -> Iterator[None]:
        """Check the state after the `with` block, which saves `step`."""
        yield
        self._launch(step + 1, sound_before=step)

    def wait(self) -> None:
        """Wait until all checks so far have passed. After a flip, this never returns."""
        if self._judged is not None:
            self._interruption.result(self._judged)

    def _launch(self, step: int, sound_before: int) -> None:
        if self._judged is not None and self._judged.done():
            self._judged.result()
        if (summed := self._sums.again()) is None:
            return
        difference, before, after = summed
        gpu = difference.device.index
        on_host = difference.to("cpu", non_blocking=True)
        copied = marker()

        def judge() -> None:
            use_gpu(gpu)
            copied.synchronize()
            self._interruption.check()
            flip = self._changes.flip_in(on_host, before, after, step)
            if flip and not self._has_recurred:
                self._answer(flip, step, sound_before)

        self._judged = self._votes.then(judge)

    def _answer(self, flip: Flip, step: int, sound_before: int) -> None:
        """Report a flip. If the job goes back, this returns only with the plan's end."""
        assignment = self._assignment
        kind = str(flip.dtype).removeprefix("torch.")
        reason = (
            f"bit {flip.bit} of a {kind} value in the optimizer's state changed on rank "
            f"{assignment.rank} ({assignment.spec.member.device}) after iteration {step}, "
            "without an update"
        )
        if step + 1 == assignment.megatron.abandoned:
            why = "it has just gone back from there, so the script itself probably does that"
            say(f"WARNING: The job trains on, although {reason}, because {why}. {SUMS.without}")
            # The script's next edit would be a second proof against this GPU.
            self._has_recurred = True
            self._report(step, Diagnosis.CORRECT, Remedy.CONTINUE, reason, sound_before)
        elif self._can_go_back():
            self._report(step, Diagnosis.TRANSIENT, Remedy.ROLLBACK, reason, sound_before)
            self._interruption.stand_by()
        else:
            reason += "; the job trains on, because it has neither snapshots nor --save"
            self._report(step, Diagnosis.TRANSIENT, Remedy.CONTINUE, reason, sound_before)

    def _report(
        self, step: int, diagnosis: Diagnosis, remedy: Remedy, reason: str, sound_before: int
    ) -> None:
        assignment = self._assignment
        member = assignment.spec.member
        now = assignment.spec.clock.now()
        self._link.send(
            Anomaly(
                *(assignment.plan.generation, member, step, BY_SUMS),
                kind=AnomalyKind.WEIGHTS,
                diagnosis=diagnosis,
                remedy=remedy,
                suspects=(member,) if diagnosis is Diagnosis.TRANSIENT else (),
                reason=reason,
                began_at=now,
                at=now,
                sound_before=sound_before,
                has_stopped=remedy is Remedy.ROLLBACK,
            )
        )
