"""The votes by which the ranks make steps final, once a snapshot or a checkpoint holds them.

`snapshot_schedule` and `save_schedule` choose the steps that get either, and each has its say on
the ballot. The same votes carry the orders to save a checkpoint, exit, or pause for a new plan.
They also bring each step's loss, one step late, which the `numerics.guard` judges.
"""

from __future__ import annotations

from concurrent.futures import Future
from contextlib import ExitStack, suppress
from typing import Any

from everstep.elastic.config.operating import adopt
from everstep.elastic.protocol.messages import (
    Quiesce,
    SnapshotRequested,
)
from everstep.elastic.protocol.updates import SettingsChanged
from everstep.elastic.worker.link import AgentLink, Received
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.checkpoints.loading import (
    chosen_iteration,
)
from everstep.trainer.features.checkpoints.save_schedule import SaveSchedule
from everstep.trainer.features.checkpoints.saves import RankSaver
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.numerics.guard import NumericsGuard
from everstep.trainer.features.reduced_tp.guest_exchange import GuestCheck
from everstep.trainer.features.snapshots.snapshot_schedule import SnapshotSchedule
from everstep.trainer.features.snapshots.snapshots import SmallState
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.features.steps.loop import TrainingLoop
from everstep.trainer.features.steps.step_reports import StepReports
from everstep.trainer.rank.state_audit import StateAudit
from everstep.trainer.votes.agreed_settings import AgreedSettings
from everstep.trainer.votes.step_end import (
    PAUSE,
    SAVE,
)
from everstep.trainer.votes.votes import VoteResult, Votes


class Committer:
    """Casts and counts a rank's votes, for the parts that depend on them and on each other.

    All ranks must call the methods together, except `receive`. Invariants:

    - All ranks cast the same votes in the same order. A request reaches them at different times,
      so `receive` only notes it, and a vote decides when they all save, pause or exit.
    - A vote is counted before `cast_ballot` replaces it, or a commit or an order would be lost.
    - An aborted collective leaves garbage without an error (`soundness`), so a vote comes before
      every save and every `report` of a committed step.
    - A vote's losses are judged before its commit is counted, so that a suspect step is abandoned
      while the snapshot before it still exists.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        votes: Votes,
        guests: GuestCheck,
        loop: TrainingLoop,
        resources: ExitStack,
    ) -> None:
        self._assignment = assignment
        self._guests = guests
        self.votes = votes
        self._vote: Future[VoteResult] | None = None
        """The vote that `cast_ballot` has begun, until it is counted."""
        self.votes_cast = 0
        self._settings = AgreedSettings(assignment.megatron.operating)
        self.wants_pause = False
        """Whether the agent has asked for a pause. The link's thread sets this."""

        self.state: TrainingState
        self.can_read_state = True
        self.done = assignment.plan.resume_step - 1
        """The newest step that was loaded, logged or skipped. It may not be committed yet."""
        self.has_updated = self.has_loop_ended = False

        self.schedule = schedule = SnapshotSchedule(
            assignment, link, watch, votes, lambda: self.done, self._small_state, self._proof
        )
        self.numerics = numerics = NumericsGuard(
            assignment, link, watch, schedule, self, guests.rerun_results
        )
        resources.callback(numerics.close)
        self.reports = StepReports(assignment, link, numerics.losses)
        resources.callback(self.reports.close)
        self.saver = saver = RankSaver(assignment, link, watch, votes, chosen_iteration(assignment))
        resources.callback(saver.close)
        self.audit = StateAudit(assignment, link, watch, votes, loop, schedule, lambda: self.done)
        files = self.audit.files
        resources.callback(self.audit.own.close)
        resources.callback(files.close)
        saver.spike_since = numerics.spike_since
        saver.doubtful_since = numerics.doubtful_since
        saver.on_cut_short = files.save_cut_short
        self.saves = SaveSchedule(assignment, watch, loop, saver, files, self.reports, self)

    def receive(self, message: Received) -> None:
        """Note a message from the node's agent. This runs in the connection's thread."""
        self.numerics.receive(message)
        if isinstance(message, SnapshotRequested):
            self.schedule.receive(message)
        elif isinstance(message, SettingsChanged):
            self._settings.receive(message)
        elif isinstance(message, Quiesce):
            self.wants_pause = True
        # This comes last, because it may wake the main thread from `heed_exit_signal`.
        self.saves.receive(message)

    # Votes.

    def cast_ballot(self, *, ends_step: bool = False) -> Future[VoteResult]:
        """Begin the next vote in the background."""
        flags = self.schedule.ballot(ends_step=ends_step)
        flags += self.saves.ballot()
        if self.wants_pause:
            flags.append(PAUSE)
        flags += self.audit.files.ballot()
        flags += self._settings.ballot()
        if self.schedule.wants_checkpoint(self.saver.newest):
            flags.append(SAVE)
        self.votes_cast += 1
        self._vote = self.votes.cast(
            f"vote {self.votes_cast}",
            flags,
            self.reports.unsent_metrics(),
            self.reports.peak_memory,
        )
        return self._vote

    def count_vote(self) -> frozenset[str]:
        """Wait for the pending vote, if any, report what it commits, and return its flags."""
        if self._vote is None:
            return frozenset()
        flags, metrics, _ = self._vote.result()
        self._vote = None
        self._receive_metrics(metrics)
        if (committed := self.schedule.count(flags)) is not None:
            self.report(committed)
        if changed := self._settings.count(flags):
            self._adopt(changed)
        return flags

    def exchange_metrics(self, name: str) -> None:
        """Wait for the losses of all steps that are done, in a vote called `name`."""
        if self._vote is not None:
            self._receive_metrics(self._vote.result().metrics)
        vote = self.votes.cast(name, metrics=self.reports.unsent_metrics())
        self._receive_metrics(vote.result().metrics)

    def _receive_metrics(self, metrics: bytes) -> None:
        """Take in a vote's metrics. If a step in them must be abandoned, this never returns."""
        self.numerics.judge(metrics, before_abandoning=self.saves.finish_before_rerun)
        self.reports.receive(metrics)

    def _adopt(self, changed: SettingsChanged) -> None:
        # The votes' thread may still be judging the last step, and must do so by the old policy.
        self.votes.then(lambda: None).result()
        config = self._assignment.config
        sections = "checkpoint", "rerun", "spike", "megatron"
        adopt(changed.values, **{name: getattr(config, name) for name in sections})
        self.reports.follow_settings()

    def report(self, committed: int, *, is_saved: bool = False) -> None:
        """Report the steps up to `committed` as final."""
        reported = self.reports.report(committed, is_saved=is_saved)
        self._guests.steps_reported([done for done, _ in reported])
        self.numerics.steps_committed(reported)

    def wait_for_gpu(self) -> None:
        """Wait until the background threads have stopped using the GPU."""
        if (snapshots := self.schedule.snapshots) is not None:
            snapshots.wait_for_gpu()
            snapshots.before_update()
        self.reports.wait_for_gpu()
        self.numerics.wait_for_gpu()
        self.votes.wait_for_gpu()

    def leave(self, *, pauses: bool = False) -> None:
        """Wait at a final barrier before this rank exits or restarts."""
        self.saver.close()
        self._guests.dismiss(pauses=pauses)
        # The store ends with rank 0, which may be gone as soon as all have voted.
        with suppress(RuntimeError):
            self.votes.cast("leave").result()

    # Snapshots.

    def commit_now(self) -> None:
        """Wait until all ranks have a snapshot of the newest step."""
        self.commit_pending()
        if self.schedule.newest < self.done:
            self.schedule.take()
            self.commit_pending()

    def commit_pending(self) -> None:
        """Wait until all ranks have completed their pending in-memory snapshots."""
        self.count_vote()
        self.complete_snapshot()
        self.cast_ballot()
        self.count_vote()

    def complete_snapshot(self) -> None:
        """Wait until the agent has this rank's pending snapshots, without committing them."""
        assert self.schedule.snapshots is not None
        self.schedule.snapshots.wait()
        self.numerics.check_state()

    def _small_state(self) -> SmallState:
        state = self.state
        owes = self.saves.is_unfinished
        state.optimizer.find_edits()
        tensors = state.tensors()
        values = state.values() | self.numerics.losses.saved()
        self.saves.add_to(values)
        self.audit.own.add_to(values, tensors)
        self.audit.files.add_to(values)
        unreported = self.reports.unreported
        save_seconds = self.reports.save_seconds
        return SmallState(state.position, tensors, values, unreported, owes, save_seconds)

    def _proof(self) -> Future[Any] | None:
        """Return what must succeed before the agent gets the snapshot that is being taken."""
        if (vote := self._vote) is None:  # One has just been counted.
            return None
        may_stay = self._assignment.config.megatron.may_stay
        return self.numerics.acceptance_of(vote) or (vote if may_stay else None)

    # Saves.

    @property
    def awaits_first_update(self) -> bool:
        """Whether this rank's optimizer has yet to create its state."""
        # An optimizer may stay without state, as on a rank whose shards are empty.
        return not self.has_updated and self.state.optimizer.awaits_first_update

    def confirm_before_save(self, step: int) -> None:
        """Wait until all ranks have confirmed the state (`soundness`) and seen its loss."""
        self.exchange_metrics("sound")
        self.numerics.share_proofs()
        if self.schedule.snapshots is not None and self.can_read_state:
            # A checkpoint commits its step too, and would be loaded rather than a snapshot.
            self.schedule.snapshots.check_weights(step)
