"""Simulated workers and ranks, with the real `Restarts`, `Pace` and `Commits`.

`SimWorker` does what `trainer.worker.supervisor` does, and `SimRank` what
`trainer.rank.between_steps` does, in virtual time. The real `decide_step_end` says what
follows each step. As with NCCL, a collective has no timeout: who waits for a dead rank gets an
error in some jobs, and waits for ever in the others.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import structs
from sim_clocks import SimClocks
from sim_link import SimLink
from sim_process import Body, Mailbox, Process, Task, Wait
from sim_save import Shard
from sim_snapshots import SimMemory

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.checkpoint.retries import IN_RANK_SECONDS
from everstep.elastic.planning.verdicts import CheckEvidence, judge
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentMessage,
    Anomaly,
    CheckpointRefused,
    ConnectionLost,
    Finalized,
    PhaseDone,
    Quiesce,
    Quiesced,
    RankMessage,
    Ready,
    RecoveryChecked,
    RecoveryPhase,
    SaveFailed,
    SaveRequested,
    ScriptEnded,
    ScriptRaised,
    SnapshotRequested,
    StepDone,
    StepMetrics,
    StepTrained,
    WarmSpares,
    WorkerMessage,
)
from everstep.elastic.protocol.pair_tests import PairTested, RunPairTest
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import PlanHistory
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.elastic.snapshots.commits import ALL_SLOTS, LOCAL_SLOTS, Commits
from everstep.elastic.snapshots.held_shards import Refused, SlotId
from everstep.elastic.snapshots.pace import Pace, commits_at_once
from everstep.elastic.worker import restarts
from everstep.health.error_causes import cause_in
from everstep.health.hangs import StackSnapshot
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.votes import step_end
from everstep.trainer.votes.step_end import EXIT, PAUSE, SAVE, Conditions, StepEnd, Then

if TYPE_CHECKING:
    from world import World

POLL_SECONDS = 0.2
STEP_METRICS = StepMetrics(1.0, 1.0, 1, "")
DETECTED_AFTER = 2
"""Corrupt state shows so many steps later, or in the last step."""


class Stopped(Exception):
    """A rank cannot go on, and sends `report` if it has one."""

    def __init__(self, report: WorkerMessage | None) -> None:
        self.report = report


class SimWorker:
    """One worker. Its rank runs in the same simulated process, as both hang and die together."""

    def __init__(
        self,
        world: World,
        member: Member,
        clocks: SimClocks,
        wrote: Callable[[SimWorker], None],
    ) -> None:
        self.world, self.member, self.clocks = world, member, clocks
        self.process = Process(world.clock, str(member))
        self.link = SimLink(partial(wrote, self))
        self.rank: SimRank | None = None
        self.save_request: SaveRequested | None = None
        self.excused_until = 0.0
        self.has_hung_gpu = False
        may_stay = not world.shape.megatron.why_new_processes
        self._restarts = restarts.Restarts(
            member, world.limits, may_stay=may_stay, warm_up_seconds=self.warm_up_seconds
        )
        self.pause_seconds = self._restarts.pause_seconds
        self._plans = PlanHistory()

    def start(self) -> None:
        """It is ready."""
        self.process.call(self.link.send, Ready(self.member))

    @property
    def warm_up_seconds(self) -> float:
        """The time in which its new ranks warm up, if they do."""
        return 0.0

    @property
    def dead(self) -> bool:
        """Whether the process is no more."""
        return self.process.dead

    @property
    def hung(self) -> bool:
        """Whether the process is stopped."""
        return self.process.stopped

    @property
    def step(self) -> int:
        """The step that its rank works on."""
        return self.rank.state.step + 1 if self.rank is not None else 0

    def waits_since(self) -> float | None:
        """Since when its rank has been waiting for others, if it is."""
        return self.rank.waits_since if self.rank is not None else None

    def doing(self) -> tuple[int, int, StackSnapshot] | None:
        """The step, the generation and the stack in its heartbeats, unless it awaits a plan."""
        rank = self.rank
        if rank is None or rank.is_idle:
            return None
        return self.step + 1, rank.plan.generation, rank.stack_snapshot()

    @property
    def awaits_step(self) -> bool:
        """Whether its rank is a guest's, and waits for the next order."""
        return self.rank is not None and self.rank.awaits_step

    def receive(self, message: AgentMessage) -> None:
        """A message of the agent."""
        match message:
            case Adopt() | PlanChange():
                self._plans.add(message)
                self._decide(Adopt(self._plans.newest()))
            case Quiesce() | WarmSpares():
                self._decide(message)
            case RunPairTest() if self._restarts.admit_test(message):
                self.world.clock.check(self.rank is None, "%s tests while it trains", self.member)
                self.world.injector.happened("testing")
                seconds, error = self.world.all_reduce(message)
                self.process.after(
                    seconds, self.link.send, PairTested(message.at, self.member, seconds, error)
                )
            case SaveRequested():
                self.save_request = message
            case SnapshotRequested() if (
                self.rank and self.rank.plan.generation == message.generation
            ):
                self.rank.requests.append(message)

    def hear(self, message: RankMessage, *, is_awaited: bool = True) -> None:
        """A message of its rank."""
        self._decide(message, is_awaited=is_awaited)

    def rank_paused(self) -> None:
        """All ranks have committed their step, and stop."""
        self.hear(Quiesced(self.rank.plan.generation, self.member, 0.0))

    def _rank_ended(self, ended: restarts.RankEnded) -> None:
        self.rank = None
        self._decide(ended)

    def _decide(self, event: restarts.Event, *, is_awaited: bool = True) -> None:
        before, now = self._restarts.deadline, self.clocks.now()
        effects = self._restarts.handle(event, now)
        if (deadline := self._restarts.deadline) not in (before, math.inf):
            self.process.after(deadline - now + 0.01, self._decide, restarts.Tick())
        for effect in effects:
            (self._perform if is_awaited else self.link.send_later)(effect)

    def _perform(self, effect: restarts.Effect) -> None:
        match effect:
            case restarts.StartRank(plan, place):
                self.world.clock.check(self.rank is None, "%s has two ranks", self.member)
                self.rank = self.world.new_rank(self, plan, place)
                self.rank.task.start()
            case restarts.StopRank():
                self.rank.wants_pause = True
            case restarts.KillRank():
                if self.rank is not None:
                    self.rank.die()
                self.process.after(
                    self.world.clock.delay(0.5), self._rank_ended, restarts.RankEnded()
                )
            case _:
                is_early = isinstance(effect, Quiesced) and self.rank is not None
                self.world.clock.check(not is_early, "%s answers too soon", self.member)
                self.link.send(effect)


class Collectives:
    """The operations in which some `members` of one generation meet, by name. Others may wait for
    the results too."""

    def __init__(self, world: World, members: Iterable[Member]) -> None:
        self._world, self._members = world, tuple(members)
        self._words: dict[object, dict[Member, frozenset[object]]] = {}
        self._waiting: list[tuple[object, Member, Task, int]] = []
        self._is_broken = False

    def give(self, name: object, member: Member, words: Iterable[object] = ()) -> None:
        """A rank takes part, and does not wait yet."""
        given = self._words.setdefault(name, {})
        given[member] = frozenset(words)
        if len(given) == len(self._members):
            self._wake()

    def result(self, name: object, member: Member) -> Wait:
        """Wait for the words of all ranks."""

        def wait(task: Task) -> None:
            self._words.setdefault(name, {})
            self._waiting.append((name, member, task, task.token))
            self._wake()

        return wait

    def cut(self) -> None:
        """A rank is gone."""
        if self._world.notices_lost_peers and not self._is_broken:
            self._is_broken = True
            self._wake()

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            if self._is_broken or len(self._words[each[0]]) == len(self._members):
                self._world.clock.after(self._world.clock.delay(0.1), self._deliver, *each)
            else:
                self._waiting.append(each)

    def _deliver(self, name: object, member: Member, task: Task, token: int) -> None:
        given, network = self._words[name], self._world.network
        if len(given) < len(self._members):
            task.advance(token, error=ConnectionError("a peer closed its connection"))
        elif network.reaches(self._members, member):
            task.advance(token, frozenset().union(*given.values()))
        else:
            network.when_healed(self._deliver, name, member, task, token)


class SimRank:
    """The process that runs the script at one place of a plan.

    `is_idle`: it has said that it is done or cannot go on. `is_stuck`: its GPU hangs. `begun`
    counts its collectives.
    """

    def __init__(self, worker: SimWorker, plan: Plan, place: Coordinate) -> None:
        self.plan, self.member, self.place = plan, worker.member, place
        self.number, self.size = plan.megatron_rank(place), len(plan.whole_placement)
        self.state = Shard(plan.resume_step - 1)
        self.wants_pause = self.is_idle = self.is_dead = self.is_stuck = False
        self.awaits_step = False
        self.waits_since: float | None = None
        self.stalled_until = -math.inf
        """The end of its last wait that was long enough to be reported as a stall."""
        self.begun = 0
        self.task = Task(worker.process, self._life())
        self._worker, self._world, self._clock = worker, worker.world, worker.world.clock
        self._group = self._world.collectives(plan)
        self._commits, self._pace = Commits(), Pace(1.0, has_backups=bool(plan.megatron.buddies))
        self._local, self._pace.local_copies_fit = Commits(numbers=LOCAL_SLOTS), True
        self.requests: list[SnapshotRequested] = []
        self._votes, self._is_voting = 0, False
        self._unreported: list[StepDone] = []
        self._saved = self._attempted = -1
        megatron_part, node = plan.megatron, worker.member.device.node
        self._memory = self._world.memories[megatron_part.servers[node]]
        buddy = megatron_part.buddies.get(node)
        self._buddy = None if buddy is None else self._world.memories[megatron_part.servers[buddy]]
        self._requests, self._local_requests = Mailbox(), Mailbox()
        self._complete: set[int] = set()
        self._copy_error: ConnectionError | None = None

    def die(self) -> None:
        """It is killed. What its agent has begun to copy goes on."""
        self.is_dead = self.is_idle = True
        self.waits_since = None
        self.task.cancel()
        self.abort()

    def abort(self) -> None:
        """Its connections break."""
        self._group.cut()

    def stack_snapshot(self) -> StackSnapshot:
        """Where its heartbeats say that it is."""
        return StackSnapshot(
            self.member.device,
            begun={"world": self.begun},
            rank=self.number,
            is_waiting=self.waits_since is not None and not self.is_stuck,
        )

    def get_stuck(self) -> None:
        """Its GPU hangs, which looks like a wait for others."""
        self.is_stuck = self._worker.has_hung_gpu = True
        self.waits_since = self._clock.now
        self.task.cancel()

    def _life(self) -> Body:
        try:
            yield from self._start()
            yield from self._train()
        except ConnectionError as error:
            self._worker.hear(ConnectionLost(self.plan.generation, self.member, str(error)))
        except Stopped as stopped:
            if stopped.report is not None:
                self._worker.hear(stopped.report)
        self.is_idle, self.waits_since = True, None

    # The start.

    def _join(self) -> Body:
        yield self._sleep(0.3)
        if not self._world.network.meets(self.plan.rendezvous, (self.member,)):
            raise ConnectionError("the rendezvous does not answer")

    def _start(self) -> Body:
        plan, world = self.plan, self._world
        Task(self._memory.process, self._serve(self._requests)).start()
        if world.has_local_copies:
            Task(self._memory.process, self._serve(self._local_requests)).start()
        yield from self._join()
        yield from self._meet("built")
        self._phase_done(RecoveryPhase.REBUILD)
        if plan.megatron.restore is not None or plan.checkpoint is not None:
            world.injector.happened("restoring")
            yield self._sleep(0.3)
            yield from self._reach_storage()
            shards = self._load()
            states = {(each.step, each.corrupt_since) for each in shards}
            is_right = len(states) == 1 and shards[0].step == plan.resume_step - 1
            self._clock.check(is_right, "%s loads %s", self.member, states)
            self.state = replace(shards[0], unreported=())
            own = partial(structs.replace, member=self.member)
            self._unreported = [own(each) for each in shards[0].unreported]
        self._phase_done(RecoveryPhase.RESHARD)
        if plan.megatron.restore is not None:
            yield from self._continue_from_loaded()
        yield from self._training_begins()
        self._phase_done(RecoveryPhase.RESUME)

    def _continue_from_loaded(self) -> Body:
        """No new snapshot is taken, so the loaded one must last until a step is committed."""
        plan = self.plan.megatron
        yield from self._meet("loaded")
        self._commits.awaits_slot = plan.in_place and len(plan.holders) == self.size
        if plan.commits_on_load:
            self._world.oracle.snapshots.commits_loaded(self.plan)
            if plan.fallback:
                self._memory.keep(self.plan.generation, plan.restore)
            self._report(self.state.step)

    def _training_begins(self) -> Body:
        """What a job with guests does here is in `sim_guests`."""
        yield from ()

    def _reach_storage(self) -> Body:
        """Retry a read that fails for a while, and then leave it to the controller."""
        plan, process = self.plan, self._worker.process
        if plan.megatron.holders:
            return
        until = self._clock.now + IN_RANK_SECONDS
        while error := (yield from self._world.save.access(process, writes=False)):
            if self._clock.now >= until:
                wanted = plan.checkpoint or CheckpointId(plan.resume_step - 1, 0)
                refused = plan.generation, self.member, wanted, error
                raise Stopped(CheckpointRefused(*refused, is_damaged=False))
            yield process.sleep(IN_RANK_SECONDS / 4)

    def _load(self) -> list[Shard]:
        plan, save = self.plan, self._world.save
        snapshot, holders = plan.megatron.restore, plan.megatron.holders
        refused = partial(CheckpointRefused, plan.generation, self.member)
        if snapshot is None:
            saved = save.checkpoints.get(plan.checkpoint.step)
            if saved is None or saved.step in save.damaged:
                raise Stopped(refused(plan.checkpoint, "it is not complete"))
            return [saved]
        if not holders:
            written = next((s for f, s in save.complete().items() if f.snapshot == snapshot), None)
            self._clock.check(written is not None, "%s is not complete", plan.megatron.folder)
            return written
        needed = (self.number,) if len(holders) == self.size else range(len(holders))
        return [self._read(snapshot, rank) for rank in needed]

    def _read(self, snapshot: SnapshotId, rank: int) -> Shard:
        megatron_part, node = self.plan.megatron, self.member.device.node
        for holder in sorted(megatron_part.holders[rank], key=lambda each: each != node):
            memory = self._world.memories[megatron_part.servers[holder]]
            if self._reaches(memory) and (shard := memory.read(snapshot, rank)) is not None:
                return shard
        raise ConnectionError(f"no node gives the shard of rank {rank}")

    def _reaches(self, memory: SimMemory) -> bool:
        is_connected = self._world.network.connects(memory.node, (self.member,))
        return memory.is_gone or (is_connected and not memory.process.stopped)

    def _phase_done(self, phase: RecoveryPhase) -> None:
        now = self._worker.clocks.now()
        self._worker.hear(PhaseDone(self.plan.generation, self.member, phase, now))

    # Steps.

    def _train(self) -> Body:
        world, last = self._world, self._world.shape.steps - 1
        if self.plan.megatron.saves_first:
            world.script.runs(self, self.plan.resume_step, only_saves=True)
            yield from self._save()
        is_early, every = self.plan.megatron.saves_first, world.checkpoints.every_steps
        while not is_early and self.state.step < last:
            if self.plan.skips(step := self.state.step + 1):
                self.state = replace(self.state, step=step)
                continue
            yield from self._step(step)
            is_due = step == last or (every is not None and (step + 1) % every == 0)
            if is_due and world.checkpoints.is_on:
                yield from self._save()
            end = self._decide((yield from self._count_vote()))
            if end.saves:
                yield from self._save()
            if end.then in (Then.EXIT, Then.FINISH):
                is_early = end.then is Then.EXIT
                break
            if self._saved == step:
                yield from self._finalize()
            if end.then is Then.PAUSE:
                yield from self._pause(end)
                return
            self._report_trained(step - 1)
            is_early = yield from self._vote_and_take_snapshot(step)
            if is_early and self._decide({EXIT}).saves:
                yield from self._await_snapshot_on_disk(step)
                yield from self._save()
            world.reached(self._worker, "voted")
        yield from self._count_vote()
        if world.checkpoints.is_on and self._saved < self.state.step:
            yield from self._insist_on_saving()
        yield from self._leave(pauses=False)
        world.oracle.script_ended(self.state, is_early)
        self._report(self.state.step, is_saved=self._saved == self.state.step)
        if self._saved == self.state.step:
            yield from self._finalize()
        if self._speaks_for_all:
            ended = ScriptEnded(self.plan.generation, self.member, self.state.step, is_early)
            self._worker.hear(ended)

    def _decide(self, agreed: Iterable[Any]) -> StepEnd:
        """Its snapshots are always on, and its script has no files of its own."""
        world, step = self._world, self.state.step
        conditions = Conditions(
            agreed=frozenset(agreed),
            is_last=step == world.shape.steps - 1,
            can_save=world.checkpoints.is_on,
            has_begun_save=self._attempted >= step,
            takes_snapshots=True,
            doubts_snapshots=False,
            may_repeat_step=self.size == world.shape.workers,
        )
        return step_end.decide_step_end(conditions)

    def _pause(self, end: StepEnd) -> Body:
        yield from self._commit_what_was_taken()
        self._take_snapshot()
        if end.commits_snapshot:
            yield from self._commit_what_was_taken()
        else:
            yield from self._await_copies()
        yield from self._leave(pauses=True)
        self._worker.rank_paused()

    def _leave(self, *, pauses: bool) -> Body:
        yield from self._meet("leave" if pauses else "end")

    def _compute(self, step: int) -> Body:
        self._world.reached(self._worker, "computing")
        yield self._sleep(0.5)
        self._world.script.runs(self, step)

    def _step(self, step: int) -> Body:
        world, clocks = self._world, self._worker.clocks
        started_at = clocks.now()
        yield from self._compute(step)
        wrong = yield from self._meet(("gradients", step), world.script.corrupts(self, step))
        world.reached(self._worker, "prepared")
        since, now = min(wrong, default=self.state.corrupt_since), clocks.now()
        self.state = Shard(step, since)
        if since is not None and step >= min(since + DETECTED_AFTER, world.shape.steps - 1):
            found = AnomalyKind.NAN, Diagnosis.PERSISTENT, Remedy.ROLLBACK, (), "it was corrupt"
            anomaly = Anomaly(self.plan.generation, self.member, step, 0, *found, now, now, since)
            raise Stopped(anomaly if self._speaks_for_all else None)
        self._check_recovery(step)
        done = self.plan.generation, self.member, self.place.replica, step, STEP_METRICS, None, None
        self._unreported.append(StepDone(*done, started_at, 0.5, now))

    def _check_recovery(self, step: int) -> None:
        plan, check = self.plan, self.plan.megatron.check
        if check is None or step != (check.known.step if check.known else plan.resume_step):
            return
        result = STEP_METRICS.as_result(step)
        is_wrong = check.known is not None and self._world.script.is_wrong_under(plan)
        seen = CheckEvidence(structs.replace(result, loss=result.loss + is_wrong), "float32")
        verdicts = judge(check, seen, plan.megatron.verdicts)
        if self._speaks_for_all:
            self._worker.hear(RecoveryChecked(plan.generation, self.member, verdicts))
        if verdicts[0].stops_ranks:
            self._world.oracle.avoidance.is_calm = False
            raise Stopped(None)
        self._clock.check(not is_wrong, "%s keeps a wrong step: %s", self.member, verdicts)

    def raises(self, step: int, error: str) -> None:
        """The script raises."""
        raise Stopped(
            ScriptRaised(
                self.plan.generation, self.member, step, error, "Traceback", cause_in(error)
            )
        )

    @property
    def _speaks_for_all(self) -> bool:
        return self.number in (0, self.size - 1)

    def _report(self, committed: int, *, is_saved: bool = False) -> None:
        awaited = self._speaks_for_all
        while self._unreported and self._unreported[0].step <= committed:
            done = structs.replace(self._unreported.pop(0), awaited=awaited)
            is_own = (done.step, done.generation) == (committed, self.plan.generation)
            done = structs.replace(done, is_saved=is_saved and is_own)
            self._worker.hear(done, is_awaited=awaited)

    def _report_trained(self, step: int) -> None:
        for done in self._unreported if self.number == 0 and self._pace.planned > 1 else ():
            if done.step == step:
                rest = (
                    done.started_at,
                    done.at,
                    None,
                    STEP_METRICS.as_result(self._unreported[0].step),
                )
                self._worker.hear(
                    StepTrained(done.generation, self.member, step, STEP_METRICS, *rest)
                )

    def _save(self) -> Body:
        """All ranks learn whether any has failed to write, and one of those reports it."""
        step, save = self.state.step, self._world.save
        self._attempted = step
        yield from self._meet(("save", self.begun))
        if self.number == 0:
            save.begin_checkpoint(step)
            self._world.injector.happened("saving")
        yield self._sleep(0.4)
        error = yield from save.access(self._worker.process, writes=True)
        if failed := (yield from self._meet(("written", self.begun), [self.number] * bool(error))):
            if self.number == min(failed):
                checkpoint = CheckpointId(step, self.plan.generation)
                self._worker.hear(SaveFailed(checkpoint, self.member, error))
            return
        if self.number == 0:
            self._complete_checkpoint()
        yield from self._meet(("saved", step))
        self._saved = step

    def _complete_checkpoint(self) -> None:
        self._world.save.add_checkpoint(self.state)

    def _insist_on_saving(self) -> Body:
        """Secure the last step in a snapshot, and retry its save for checkpoint.timeout_seconds."""
        if self.state.step >= self.plan.resume_step:
            yield from self._commit_now()
        elif self.plan.megatron.restore is None:
            return
        left, pause = self._world.checkpoints.timeout_seconds, 1.0
        while self._saved < self.state.step and left > 0.0:
            yield self._worker.process.sleep(pause)
            yield from self._save()
            left, pause = left - pause, min(2 * pause, 60.0)

    def _finalize(self) -> Body:
        self._report(self._saved, is_saved=True)
        if self.number == 0:
            self._world.injector.happened("finalizing")
            yield self._sleep(0.1)
            checkpoint = CheckpointId(self._saved, self.plan.generation)
            self._worker.hear(Finalized(checkpoint, self.member, 100))

    # Snapshots and votes.

    def _vote_and_take_snapshot(self, step: int) -> Generator[Wait, Any, bool]:
        """Return whether the ranks exit now, as they do after SIGTERM."""
        pace = self._pace
        while self.requests:
            pace.ask(is_urgent=self.requests.pop().is_urgent)
        if self.wants_pause or self._attempted == step:
            pace.ask()
        self._cast_ballot(pace.ballot(step, self._clock.now))
        words = (yield from self._wait(self._votes)) if pace.awaits_vote else ()
        if pace.decide(step, words):
            self._take_snapshot()
        pace.step_ends(step, has_snapshot := step in self._commits.under_way)
        if commits_at_once(words):
            yield from self._commit_what_was_taken() if has_snapshot else self._commit_now()
            self._cast_ballot()
            return EXIT in (yield from self._wait(self._votes))
        if pace.takes_local_copies and not has_snapshot:
            self._take(self._local.take_slot(step, len(LOCAL_SLOTS)))
        return False

    def _await_snapshot_on_disk(self, step: int) -> Body:
        save = self._world.save
        deadline = self._clock.now + self._world.checkpoints.grace_seconds / 2
        while self.number == 0 and save.newest_step() < step and self._clock.now < deadline:
            yield self._worker.process.sleep(POLL_SECONDS)

    def _commit_now(self) -> Body:
        yield from self._commit_what_was_taken()
        self._take_snapshot()
        yield from self._commit_what_was_taken()

    def _commit_what_was_taken(self) -> Body:
        yield from self._count_vote()
        yield from self._await_copies()
        self._cast_ballot()
        yield from self._count_vote()

    def _await_copies(self) -> Body:
        while self._incomplete():
            yield self._worker.process.sleep(POLL_SECONDS)

    def _incomplete(self) -> list[int]:
        if self._copy_error is not None:
            raise self._copy_error
        under_way = self._commits.under_way + self._local.under_way
        return [step for step in under_way if step not in self._complete]

    def _cast_ballot(self, of_pace: Iterable[str] = ()) -> None:
        words: list[object] = [*of_pace, *self._incomplete(), *[PAUSE] * self.wants_pause]
        self._commits.begin_vote()
        self._local.begin_vote()
        request = self._worker.save_request
        if request is not None and request.generation == self.plan.generation:
            words += [EXIT] if request.last else [SAVE] * (self._attempted <= request.after)
        self._votes, self._is_voting = self._votes + 1, True
        self._group.give(self._votes, self.member, words)

    def _count_vote(self) -> Generator[Wait, Any, frozenset[object]]:
        if not self._is_voting:
            return frozenset()
        self._is_voting = False
        words = yield from self._wait(self._votes)
        step = self._commits.count(words)
        self._local.count(words)
        self._pace.count(words, self.state.step, step)
        if step is not None:
            self._adopt_interval()
            snapshot = SnapshotId(self.plan.generation, step)
            self._world.oracle.commits(snapshot)
            self._requests.put(self._release(snapshot, self._commits.older))
            self._report(step)
            self._world.reached(self._worker, "committed")
        if self._commits.has_idle_third(self._pace.needed_slots):
            self._requests.put(self._keep_slots((*self._commits.give_up_third(), *LOCAL_SLOTS)))
        return words

    def _adopt_interval(self) -> None:
        cost = self._world.snapshot_interval
        if self._world.has_local_copies:
            self._pace.shortest_interval, cost = cost, 0
        self._pace.adopt(cost, step_seconds=0.5)

    def _take_snapshot(self) -> None:
        self._take(self._commits.take_slot(self.state.step, self._pace.needed_slots))

    def _take(self, number: int | None) -> None:
        if number is not None:
            slot = SlotId(self.plan.generation, self.number, number)
            self._memory.clear(slot)
            self._memory.own_slots.add(slot)
            shard = replace(self.state, unreported=tuple(self._unreported))
            requests = self._local_requests if number in LOCAL_SLOTS else self._requests
            requests.put(self._copy(slot, shard))

    # What the rank's agent does for it, one request after the other.

    def _serve(self, requests: Mailbox) -> Body:
        try:
            while True:
                request = yield requests.get
                if self.is_dead or self._worker.dead:
                    return
                yield from request
        except ConnectionError as error:
            self._copy_error = error

    def _copy(self, slot: SlotId, shard: Shard) -> Body:
        memory, buddy, sleep = self._memory, self._buddy, self._memory.process.sleep
        yield sleep(self._clock.delay(0.3))
        if self.is_dead or self._worker.dead:
            return
        memory.add(slot, self.size, shard)
        if buddy is not None and slot.number not in LOCAL_SLOTS:
            yield from self._reach(buddy)
            buddy.clear(slot)
            yield sleep(self._clock.delay(0.3) + self._world.copy_seconds(memory.node))
            yield from self._reach(buddy)
            memory.shards.admit(slot.generation)
            buddy.add(slot, self.size, shard)
        self._complete.add(shard.step)

    def _release(self, snapshot: SnapshotId, older: tuple[int, ...] | None) -> Body:
        self._memory.shards.release(snapshot, older)
        if self._buddy is not None:
            yield from self._reach(self._buddy)
            self._buddy.shards.release(snapshot, older)

    def _keep_slots(self, kept: tuple[int, ...]) -> Body:
        others = [number for number in ALL_SLOTS if number not in kept]
        for memory in filter(None, (self._memory, self._buddy)):
            if memory is self._buddy:
                yield from self._reach(memory)
            for number in others:
                memory.clear(SlotId(self.plan.generation, self.number, number))

    def _reach(self, buddy: SimMemory) -> Body:
        while not self._reaches(buddy):
            yield self._memory.process.sleep(POLL_SECONDS)
        if buddy.is_gone or self._memory.is_gone:
            raise Refused("the buddy closed its connection")

    # Waits.

    def _meet(self, name: object, words: Iterable[object] = ()) -> Generator[Wait, Any, Any]:
        self.begun += 1
        self._group.give(name, self.member, words)
        return (yield from self._wait(name))

    def _wait(
        self, name: object, group: Collectives | None = None
    ) -> Generator[Wait, Any, frozenset[Any]]:
        self.waits_since = since = self._clock.now
        words = yield (group or self._group).result(name, self.member)
        self.waits_since = None
        if self._clock.now - since > self._world.watch_settings.progress_floor_seconds:
            self.stalled_until = self._clock.now
        return words

    def _sleep(self, mean: float) -> Wait:
        return self._worker.process.sleep(mean * (0.5 + self._clock.rng.random()))
