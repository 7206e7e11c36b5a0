"""Decides which steps get a snapshot, and when the job does without snapshots.

The ranks must decide alike, so a rank puts what only it knows on its `ballot`, and acts on the
result in `count`. `elastic.snapshots.commits` describes how they agree on a commit.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from typing import Any

from everstep.elastic.protocol.messages import SnapshotInterval, SnapshotRequested
from everstep.elastic.protocol.updates import TRIAL_STEPS
from everstep.elastic.run_files.output import say
from everstep.elastic.snapshots.client import SnapshotWriter
from everstep.elastic.snapshots.commits import LOCAL_SLOTS, MIN_SLOTS, SLOTS, Commits
from everstep.elastic.snapshots.pace import Pace, commits_at_once
from everstep.elastic.worker.link import AgentLink
from everstep.health.heartbeat import Activity
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.metrics.loggers import Loggers
from everstep.trainer.features.snapshots import pinned_buffers
from everstep.trainer.features.snapshots.network_note import NetworkNote
from everstep.trainer.features.snapshots.replica_check import ReplicaCheck
from everstep.trainer.features.snapshots.shards.state_entries import StateUnsupported
from everstep.trainer.features.snapshots.snapshot_cost import SnapshotCost
from everstep.trainer.features.snapshots.snapshot_memory import HostMemoryShort, SnapshotMemory
from everstep.trainer.features.snapshots.snapshots import SmallState, Snapshots
from everstep.trainer.features.snapshots.training_state.limits import offloads
from everstep.trainer.features.snapshots.training_state.optimizer_state import OptimizerState
from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import around
from everstep.trainer.votes.votes import VoteResult, Votes

NO_SNAPSHOTS = "no snapshots"
NO_OLDER = "no older snapshots"
NO_THIRD = "no third buffer"
GIVE_BACK = "give memory back"

# The starts of the flags in which ranks say what a snapshot costs, and how long a step takes.
COST = "cost "
STEP_SECONDS = "step seconds "

BUFFERS = "buffers "
"""The start of the flag in which a node says that fewer buffers fit than at the plan's start."""


class SnapshotSchedule:
    """A rank's snapshots under one plan, from the choice of a step to the commit.

    `done` returns the newest step that is done. `small_state` and `proof` return the arguments of
    `Snapshots.take` for that step.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        votes: Votes,
        done: Callable[[], int],
        small_state: Callable[[], SmallState],
        proof: Callable[[], Future[Any] | None],
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._interruption = watch.interruption
        self._watch = watch
        self._votes = votes
        self._replicas: ReplicaCheck
        self._done = done
        self._small_state = small_state
        self._proof = proof
        self._memory = SnapshotMemory(assignment, votes, watch.interruption)
        self._commits = Commits(self._memory.older_every, assignment.plan.resume_step)
        self._local = Commits(numbers=LOCAL_SLOTS)
        self.snapshots: Snapshots | None = None
        """It is None until `start`."""
        self.newest = assignment.plan.resume_step - 1
        """The newest step that was loaded, or of which a snapshot was taken."""
        self.newest_copied = self.newest
        """The same, but with the local copies."""
        trial_steps = TRIAL_STEPS if assignment.megatron.trial else 0
        self._first_to_commit = self.newest + trial_steps
        """The first step with a snapshot. An update on trial keeps the old snapshot until then."""
        limit = assignment.config.megatron.max_snapshot_overhead
        plan = assignment.megatron
        self._pace = Pace(limit, SLOTS, plan.between_failures, has_backups=bool(plan.buddies))
        self._requests: deque[SnapshotRequested] = deque()
        self.cost = SnapshotCost()
        self._note = NetworkNote(assignment)
        self._votes_on_cost = False
        self._last_buffers: tuple[int, ...] = ()
        """The slots that had memory at the latest snapshot."""
        self._lacks_memory = False
        """Whether the snapshots' `problem` is a lack of host memory."""
        self._measures_again = True
        """Whether host memory is yet to be measured after the plan's first step."""
        self._lacks_memory_since: int | None = None
        self._has_given_back = False
        self._reported: SnapshotInterval | None = None
        self._why_none = ""
        self._objection = ""
        """The reason for which this rank votes against snapshots."""
        self._doubts: set[str] = set()
        self.is_suspended = False
        """Whether snapshots are off for a reason that may pass."""

    @property
    def is_on(self) -> bool:
        """Whether the ranks take snapshots at present."""
        return self.snapshots is not None and self.snapshots.are_on

    # Doing without snapshots.

    def rule_out(self, why: str, *, reports: bool = True) -> None:
        """Take no snapshots at all, unless `why` is empty. All ranks call this before `start`."""
        if why and not self._why_none:
            self._why_none = why
            if reports:
                self._report_none(why)

    def give_up(self, why: str) -> None:
        """Recover from checkpoints from now on. Any rank may call this alone, and at any time.

        This rank takes no more snapshots, and the others stop after the next vote. `why` is a
        clause that fits after "because". A trusted job only gets a warning.
        """
        if self._objection or self._why_none or why in self._doubts:
            return
        if self._assignment.config.megatron.is_trusted:
            self._doubts.add(why)
            say(f"WARNING: The snapshots are trusted, although {why.partition('; ')[0]}.")
            return
        self._objection = why
        self._report_none(why)
        if self.snapshots is not None:
            self.snapshots.problem = why

    def suspend(self) -> None:
        """Take no snapshots until `resume`. All ranks must call this between the same two votes."""
        if self.snapshots is not None and self.snapshots.are_on:
            self.snapshots.are_on = False
            self.is_suspended = True

    def resume(self) -> None:
        """End a suspension, if there is one. All ranks must call this, with no vote pending."""
        if not self.is_suspended or self._why_none:
            return
        assert self.snapshots is not None
        self.is_suspended = False
        self.snapshots.start_anew(self._done())
        self._local.abandon_under_way()
        before = self._commits
        self._commits = Commits(self._memory.older_every, self._done())
        self._commits.most_slots = before.most_slots
        self._commits.buffers = before.buffers
        self._reported = None
        self._pace.ask()

    def wants_checkpoint(self, newest_saved: int) -> bool:
        """Return whether to save now, because no new snapshot will replace the last one."""
        since = self._lacks_memory_since
        had_snapshot = self._assignment.megatron.restore is not None or self._has_given_back
        return had_snapshot and since is not None and newest_saved <= since

    # Host memory.

    def _fit_into_memory(self, state: OptimizerState) -> None:
        size = 0
        # A checkpoint may have brought such state, which the first snapshot will report.
        with suppress(StateUnsupported):
            size = 0 if self._why_none else state.expected_bytes()
        at_first, later = self._memory.agree(size)
        if self._memory.problem:
            self._refuse_update(self._memory.problem)
        self._use_slots(later)
        if at_first < later:
            self._begin_with_one_slot()

    def _refuse_update(self, lack: str) -> None:
        """Have the job undo an update that is still on trial, rather than lose its snapshots."""
        if self._assignment.megatron.trial and self._commits.committed is None:
            raise HostMemoryShort(f"The snapshots do not fit, because {lack}.")

    def _begin_with_one_slot(self) -> None:
        self._commits.most_slots = 1
        self._commits.give_up_earlier_plans()

    def _measure_again(self, snapshots: Snapshots) -> list[str]:
        """Return this node's vote for fewer buffers, if the first step has taken their memory."""
        self._measures_again = False
        slots = self._memory.still_fitting(self._pace.slots)
        if not slots:
            snapshots.problem = self._memory.problem
            self._lacks_memory = True
        return [f"{BUFFERS}{slots}"] if 0 < slots < self._pace.slots else []

    def _answer_refusal(self, snapshots: Snapshots) -> list[str]:
        """Return this rank's vote after a node has refused a buffer. Two may still fit."""
        if self._pace.slots > MIN_SLOTS:
            self._memory.warn_of_two_buffers(snapshots.refusal)
            return [NO_THIRD]
        snapshots.problem = snapshots.problem or snapshots.refusal
        self._lacks_memory = True
        return []

    def _do_without_third(self, snapshots: Snapshots) -> None:
        """Drop the pending snapshots, which a rank may lack, and go on with only two buffers."""
        commits = self._commits
        # A copy may take longer than a step may last.
        with self._watch.during(Activity.SAVING):
            snapshots.abandon()
        commits.abandon_under_way()
        loaded = self._assignment.plan.resume_step - 1
        self.newest = loaded if commits.committed is None else commits.committed
        self.newest_copied = self.newest
        self._local = Commits(numbers=LOCAL_SLOTS)
        self._pace.slots = MIN_SLOTS
        self._pace.ask()
        commits.most_slots = min(commits.most_slots, MIN_SLOTS)
        if commits.committed is None and self._assignment.megatron.restore is not None:
            self._begin_with_one_slot()
        snapshots.keep_slots(commits.give_up_third())

    def _do_without_local_copies(self, snapshots: Snapshots) -> None:
        """Go on with only two buffers, and wait until all ranks have freed the others."""
        self._do_without_third(snapshots)
        # The kernel may take longer to free them than a step may last.
        with self._watch.during(Activity.SAVING):
            snapshots.wait_for_gpu()
            self._votes.cast("local copies freed").result()

    def _vote_to_give_back(self) -> list[str]:
        """Return this node's vote to free snapshots, before Linux ends the job for them."""
        # Until the first commit, the plan's memory has only just been measured.
        if self._has_given_back or self._commits.committed is None:
            return []
        return [GIVE_BACK] if self._memory.is_needed_back() else []

    def _give_back(self, snapshots: Snapshots) -> None:
        """Free the local copies, and all snapshots if need be, unless the peak of memory is over.

        The save that takes their place needs memory, so it comes second.
        """
        why = self._memory.why_still_needed()
        if why and self._local.buffers and snapshots.are_on:
            self._do_without_local_copies(snapshots)
            why = self._memory.why_still_needed()
        if not why:
            return
        if self._assignment.rank == 0:
            self._report_none(why)
        self._turn_off(snapshots)
        self._has_given_back = True
        self._lacks_memory_since = self._done()
        # The kernel may take longer to free them than a step may last.
        with self._watch.during(Activity.SAVING):
            snapshots.give_back(self._done())

    def _turn_off(self, snapshots: Snapshots) -> None:
        snapshots.are_on = False
        self.is_suspended = False
        self._use_slots(SLOTS)

    def use_freed_memory(self) -> None:
        """Add the buffers that did not fit in memory beside the loaded snapshot, once it is gone.

        If they still do not fit, this turns snapshots off. All ranks must call it.
        """
        if self._commits.most_slots >= self._pace.slots or self._commits.committed is None:
            return
        # The kernel may take longer to free it than a step may last.
        with self._watch.during(Activity.SAVING):
            self._use_slots(self._memory.agree_after_release(self._pace.slots))
        self._pace.restart_window()

    def _use_slots(self, slots: int) -> None:
        self._commits.most_slots = self._pace.slots = slots or SLOTS
        if not slots:
            self._lacks_memory_since = self._done()
            problem = self._memory.problem
            self.rule_out(problem or "another node lacks host memory", reports=bool(problem))
            if self.snapshots is not None:
                self.snapshots.are_on = False

    # The start.

    def start(self, state: OptimizerState, loggers: Loggers, resources: ExitStack) -> None:
        """Set up the rank's snapshots of `state`, which end with `resources`."""
        assignment = self._assignment
        # Without its checks, a job launches no kernel to compare weights.
        state.is_edited = not assignment.config.rerun.enabled
        if not assignment.megatron.saves_first:
            self._fit_into_memory(state)
        memory = SnapshotWriter(
            assignment.megatron,
            assignment.node,
            assignment.spec.token,
            assignment.plan.generation,
            assignment.rank,
            assignment.world_size,
            pinned_buffers.OF_PROCESS,
        )
        # A step's logs reach the disk before its snapshot is committed.
        around(memory, "finalize", loggers.once_written)
        self.snapshots = Snapshots(state, memory, self._interruption, are_on=not self._why_none)
        self.snapshots.problem = self._objection
        self._replicas = ReplicaCheck(state, self._votes)
        resources.callback(memory.close)
        resources.callback(self.snapshots.close)
        if assignment.megatron.restore is not None:
            self._continue_from_loaded(self.snapshots, memory)

    def _continue_from_loaded(self, snapshots: Snapshots, memory: SnapshotWriter) -> None:
        """Get buffers ready beside the loaded snapshot, which stays until the first commit."""
        plan = self._assignment.megatron
        if plan.restore and plan.fallback and plan.commits_on_load:
            memory.keep_only(plan.restore)
        self._commits.awaits_slot = (
            plan.in_place and len(plan.holders) == self._assignment.world_size
        )
        # Offloading gets its memory first, since training cannot do without it.
        must_wait = offloads(library.current().arguments())
        if snapshots.are_on and not (snapshots.problem or plan.saves_first or must_wait):
            self._measures_again = False
            # A new process has no buffer that the loaded snapshot could give back.
            is_new = not pinned_buffers.OF_PROCESS.count
            slots = self._commits.most_slots if is_new else self._commits.usable_slots
            snapshots.allocate(slots, self._small_state().tensors)

    # Steps.

    @property
    def is_spaced(self) -> bool:
        """Whether only some steps get a snapshot, so that the others are committed late."""
        return self.is_on and self._pace.interval > 1

    @property
    def is_spaced_by_choice(self) -> bool:
        """Whether host memory and the network would allow more snapshots than are taken."""
        return self.is_spaced and self._pace.cause == "overhead"

    @property
    def has_begun(self) -> bool:
        """Whether the newest step may get a snapshot, which those of an update's trial do not."""
        return self._done() >= self._first_to_commit

    def receive(self, request: SnapshotRequested) -> None:
        """Keep a request for the end of the step. Any thread may call this."""
        if request.generation == self._assignment.plan.generation:
            self._requests.append(request)

    def ask(self) -> None:
        """Vote for a snapshot when this step ends, whether or not one is due."""
        self._pace.ask()

    def take_if_due(self, vote: Future[VoteResult]) -> bool:
        """Start the snapshot of a step after which training continues, if it gets one.

        Returns whether all ranks have agreed, in the `vote` after that step, to commit it at once.
        """
        assert self.snapshots is not None
        if not self.has_begun:
            return False
        step = self._done()
        flags = vote.result().flags if self._pace.awaits_vote else frozenset()
        if not self.snapshots.are_on:
            self.take()
            return commits_at_once(flags)
        has_snapshot = self._pace.decide(step, flags) and self.take()
        self._votes_on_cost = self._pace.step_ends(step, has_snapshot)
        self._note.step_ends(self._pace.planned, has_committed=self._commits.committed is not None)
        return commits_at_once(flags)

    def take(self) -> bool:
        """Start a snapshot of the newest step, and return False if no buffer is free for it."""
        assert self.snapshots is not None
        step = self._done()
        if self.snapshots.are_on and self.newest < self.newest_copied == step:
            # Only an exit between two steps gets here. No recovery may mix the step's two copies.
            self._do_without_local_copies(self.snapshots)
        self.use_freed_memory()
        most = self._pace.needed_slots if self.snapshots.are_on else SLOTS
        has_slot = self._copy(self.snapshots, self._commits, most)
        if has_slot and self.snapshots.are_on:
            self.newest = step
        return has_slot

    def take_local_copy(self) -> None:
        """Start a local copy of the newest step if it gets one, once it will get no snapshot."""
        assert self.snapshots is not None
        if self.snapshots.are_on and self._pace.takes_local_copies and self.newest < self._done():
            self._copy(self.snapshots, self._local, SLOTS)

    def _copy(self, snapshots: Snapshots, commits: Commits, most: int) -> bool:
        # This cannot wait for the next ballot, since a recovery also loads uncommitted snapshots.
        if snapshots.are_on and (why := self._replicas.why_unlike()):
            self.give_up(why)
        slot = commits.take_slot(step := self._done(), most)
        if slot is not None and snapshots.are_on:
            buffers = self._commits.buffers + self._local.buffers
            # Allocating or freeing a buffer takes time that later snapshots will not.
            with self.cost.starting(is_typical=buffers == self._last_buffers):
                snapshots.take(step, slot, self._small_state(), self._proof())
            self._last_buffers = buffers
            self.newest_copied = step
        return slot is not None

    def ballot(self, *, ends_step: bool) -> list[str]:
        """Begin a vote, and return what this rank has to say about snapshots in it.

        Any vote commits the newest complete snapshot. One that `ends_step` may also ask for one.
        """
        assert self.snapshots is not None
        under_way = self._commits.begin_vote() + self._local.begin_vote()
        flags = [str(step) for step in under_way if not self.snapshots.is_complete(step)]
        if ends_step:
            while self._requests:
                self._pace.ask(is_urgent=self._requests.popleft().is_urgent)
            flags += self._pace.ballot(self._done(), self._assignment.spec.clock.now())
            if self._measures_again and self.snapshots.are_on:
                flags += self._measure_again(self.snapshots)
            flags += self._vote_to_give_back()
        if self._votes_on_cost and self._assignment.rank == 0:
            flags.append(f"{STEP_SECONDS}{self._pace.step_seconds}")
        if self._votes_on_cost and (cost := self.cost.collect()) is not None:
            # Two digits leave few different flags in the vote, however many ranks there are.
            flags.append(f"{COST}{cost:.2g}")
        self._votes_on_cost = False
        if self.snapshots.are_on and self.snapshots.refusal:
            flags += self._answer_refusal(self.snapshots)
        if self.snapshots.are_on and self.snapshots.problem:
            if self._lacks_memory:
                self._refuse_update(self.snapshots.problem)
                self._lacks_memory_since = self._done()
            self._report_none(self.snapshots.problem)
            flags.append(NO_SNAPSHOTS)
        if self.snapshots.are_on and self._commits.needs_memory:
            fits = self._memory.fits_older(len(self._local.buffers))
            if not (fits and self._commits.most_slots == SLOTS):
                flags.append(NO_OLDER)
        return flags

    def count(self, flags: Collection[str]) -> int | None:
        """Act on the result of a vote, and return the step that it commits, if any."""
        assert self.snapshots is not None
        if NO_SNAPSHOTS in flags:
            self._turn_off(self.snapshots)
        elif fitting := _numbers_after(BUFFERS, flags):
            self._use_slots(int(min(fitting)))
            if self._assignment.megatron.restore is not None:
                self._begin_with_one_slot()
        if costs := _numbers_after(COST, flags):
            self._pace.adopt(max(costs), max(_numbers_after(STEP_SECONDS, flags)))
        incomplete = [int(flag) for flag in flags if flag.isdigit()]
        committed = self._commits.count(incomplete, lacks_memory=NO_OLDER in flags)
        self._local.count(incomplete)
        self._pace.count(flags, self._done(), committed)
        self.snapshots.follow_only(self._commits.under_way + self._local.under_way)
        if committed is not None:
            self.snapshots.release(committed, self._commits.older)
        if GIVE_BACK in flags:
            self._give_back(self.snapshots)
        if self.snapshots.are_on:
            if self._pace.wants_local_copies and self._pace.local_copies_fit is None:
                self._pace.local_copies_fit = self._memory.agree_on_local_copies()
            if NO_THIRD in flags:
                self._do_without_third(self.snapshots)
            elif self._commits.has_idle_third(self._pace.needed_slots):
                local = LOCAL_SLOTS if self._pace.takes_local_copies else self._local.buffers
                self.snapshots.keep_slots((*self._commits.give_up_third(), *local))
            if self._assignment.rank == 0:
                self._report_pace()
        return committed

    # Reports.

    def _report_pace(self) -> None:
        """Report the interval and the cost with the first commit, and when they have changed."""
        pace = self._pace
        if self._commits.committed is None and pace.interval == pace.planned:
            return
        origin = self._assignment.plan.generation, self._assignment.spec.member, self._done()
        report = SnapshotInterval(
            *origin,
            pace.interval,
            cause=pace.cause,
            buffers=pace.slots,
            overhead=pace.overhead,
            avoided_overhead=pace.avoided_overhead,
            held=pace.slots if self._commits.may_have_third else MIN_SLOTS,
            has_local_copies=pace.takes_local_copies,
        )
        if self._reported is None or _differ(self._reported, report):
            self._reported = report
            self._link.send(report)

    def _report_none(self, why: str) -> None:
        self._interruption.check()
        spec = self._assignment.spec
        generation = self._assignment.plan.generation
        self._link.send(SnapshotInterval(generation, spec.member, self._done(), 1.0, why))


def _numbers_after(start: str, flags: Collection[str]) -> list[float]:
    return [float(flag.removeprefix(start)) for flag in flags if flag.startswith(start)]


def _differ(old: SnapshotInterval, new: SnapshotInterval) -> bool:
    """Return whether two reports differ by more than noise, which would only fill the journal."""
    if (old.spacing, old.buffers, old.held) != (new.spacing, new.buffers, new.held):
        return True
    if old.overhead is None or new.overhead is None:
        return old.overhead != new.overhead
    return not math.isclose(old.overhead, new.overhead, rel_tol=0.2, abs_tol=0.0005)
