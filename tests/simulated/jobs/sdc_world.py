"""Simulated jobs with silent data corruption (SDC) or spiky data, and all the real decisions.

The controller, its failure policy and the planner run with the defaults of `everstep megatron`.
Unlike the other worlds, this one has no network, agents or workers, and passes uneventful steps at
once, so that a job can last for months. It has no guests and no other failures.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from dataclasses import replace
from types import SimpleNamespace

from builders import STEP_METRICS, step_done
from clock import Clock
from megatron_stage import MegatronStage, shape_of
from sdc_numbers import FaultyGpu
from sdc_oracle import FaultyOracle, HealthyOracle, NeededOracle
from sdc_ranks import Abandoned, Ranks, State, quiet_curve, stand_ins
from sdc_scenarios import (
    HOUR,
    with_false_proofs,
    with_faulty_gpu,
    with_needed_faulty_gpu,
    with_spiky_data,
)

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.numerics import RerunConfig, SpikeConfig
from everstep.elastic.controller.base.events import Finish, Send, Tick
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import ResumedEntry
from everstep.elastic.protocol.messages import (
    Failed,
    Fence,
    Finalized,
    Origin,
    PhaseDone,
    Quiesce,
    RecoveryPhase,
    SaveRequested,
    SnapshotWritten,
    StepTrained,
    WarmedUp,
    WarmSpares,
    WriteSnapshot,
)
from everstep.elastic.protocol.proofs import CheckLevelChanged
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.health.classify import Fenced, classify
from everstep.health.events import DeviceId

LIMITS = HealthConfig()
SAVES = CheckpointConfig(location="/save", every_steps=10**9)
IN_PLACE = 0.2
"""The time of a recovery that needs no new process, as a share of that of a start."""
SAVES_PER_RUN = 40
"""A job with a faulty GPU saves at most so often. Others save only when they are requeued."""
PAUSE_STEPS = 2
"""The number of steps in which the ranks agree to pause."""
CLOSE_STEPS = 12
"""The number of steps after a proof of which the controller hears one by one."""


class _Ended(Exception):
    """The job has halted, as its settings allow, or is not worth playing further."""


class _Allocation(MegatronStage):
    """The controller and the agents of one allocation, on the world's hosts and clock."""

    def __init__(self, world, shape):
        self._world = world
        layout = world.job.layout
        super().__init__(
            shape,
            layout.spares,
            SAVES,
            journaled=world.journal,
            runs=False,
            reruns=world.config.rerun,
            limits=LIMITS,
            per_node=layout.per_node,
            now=world.clock.now,
        )

    def handle(self, event):
        self.now = self._world.clock.now
        super().handle(event)

    def record(self, node, **fields):
        super().record(node, host=self._world.hosts[node], **fields)

    def report_all(self, notes):
        by_node = defaultdict(list)
        for note in notes:
            by_node[note.member.device.node].append(note)
        for node, own in by_node.items():
            self.report(node, *own)

    def hold(self, snapshots):
        """Let the agents' memory have these snapshots, each with the plan that took it."""
        self.memory.clear()
        self._plans = snapshots
        for snapshot, plan in snapshots.items():
            for place, member in plan.placement:
                node = member.device.node
                for holder in node, plan.megatron.buddies.get(node, node):
                    self.memory[holder].setdefault(snapshot, set()).add(plan.megatron_rank(place))

    def _world_size(self, snapshot):
        return len(self._plans[snapshot].placement)


class _World:
    def __init__(self, seed, job, oracle):
        self.job = job
        self.clock = Clock(seed, test="test_sdc_simulation.py")
        self.clock.log("%s", job)
        self.config = SimpleNamespace(
            rerun=RerunConfig(on_correct_result=job.policy),
            spike=SpikeConfig(),
            data=SimpleNamespace(leave_out=()),
            megatron=SimpleNamespace(replicas_together=job.layout.together),
        )
        layout = job.layout
        nodes = -(-(layout.workers + layout.spares) // layout.per_node)
        self.hosts = [f"host{node}" for node in range(nodes)]
        self.bad_hosts = ()
        self.journal = Journaled()
        self.checksums = {}
        self.first_draws = {}
        """For each spike, the hidden state with which the job has first met it."""
        self._errors = {}
        self._close_steps = 0
        self.oracle = oracle(self)
        self.newest = State(0, 0, quiet_curve())
        """The newest state that a plan could load."""
        self.checkpoints = {}
        """The states in --save, by their next step."""
        self.ranks = None
        self.allocations = 0
        self._events = sorted({*job.spikes, job.steps})

    def run(self):
        """Play the job, and return what its oracle has counted. Raises `Violation`."""
        with stand_ins(self):
            try:
                while self.newest.step < self.job.steps and self.clock.now < self.job.seconds:
                    self._allocate()
                    self._use_allocation()
            except _Ended:
                return self.oracle.figures
        self.oracle.completed()
        return self.oracle.figures

    def name_of(self, device):
        """Return the physical GPU that has this number in the present allocation."""
        node, _, index = str(device).removeprefix("node").partition("/")
        return f"{self.hosts[int(node)]}/{index}"

    @property
    def faulty(self):
        if self.job.fault is None:
            return None
        host, index = divmod(self.job.fault.gpu, self.job.layout.per_node)
        return DeviceId(self.hosts.index(f"host{host}"), index)

    def errors_of(self, place, device):
        """Return what decides in which microbatches a GPU fails the check, or None."""
        fault = self.job.fault if device == self.faulty else None
        if false := self.job.false_proofs:
            is_last = place.stage == self.job.layout.stages - 1
            fault = false if is_last or not false.is_in_last_stage else None
        if fault is None:
            return None
        return self._errors.setdefault(self.name_of(device), FaultyGpu(fault, self.clock.rng))

    @property
    def removed(self):
        """The GPUs that are fenced or banned."""
        return self.fenced | {self.name_of(it) for ban in self._bans for it in ban.devices}

    # Allocations.

    def _allocate(self):
        job, layout = self.job, self.job.layout
        shape = shape_of(
            *(layout.tensor, layout.stages, layout.replicas, layout.replicas * layout.microbatches),
            across_nodes=False,
            replicas_together=layout.together,
            fewest_replicas=layout.together,
            why_new_processes="" if job.may_stay else "megatron.recovery is restart",
        )
        shape = replace(shape, steps=2 * job.steps)
        if self.ranks:
            shape = self._requeued(shape)
        self.allocations += 1
        self._first = self.newest
        self._reported = self.newest
        self._snapshots = {}
        self.fenced = set()
        self._bans = ()
        self._warm = {}
        self._quiesce = None
        self._stage = _Allocation(self, shape)

    def _requeued(self, shape):
        """Resume from a checkpoint. The cluster has no other hosts, but numbers them anew."""
        plan, step = self.ranks.plan, self.newest.step
        self.checkpoints[step] = self.newest
        training = {self.hosts[member.device.node] for member in plan.members}
        broken = {name.partition("/")[0] for name in self.removed}
        self.bad_hosts = tuple(sorted(broken | (set(self.bad_hosts) - training)))
        self.clock.rng.shuffle(self.hosts)
        self.clock.log("the job is requeued on %s", list(self.hosts))
        shape = replace(shape, left_out=plan.left_out, bad_hosts=self.bad_hosts)
        return shape.with_megatron(first_step=step, saved=CheckpointId(step - 1, plan.generation))

    def _use_allocation(self):
        until = min(self.job.seconds, self.clock.now + self.job.allocation_seconds)
        while True:
            self._start(self._next_plan())
            try:
                if self._train(until):
                    return
            except Abandoned:
                self._obey()

    # The controller.

    def _obey(self):
        """Carry out the controller's orders."""
        stage = self._stage
        while stage.effects:
            match stage.effects.pop(0):
                case Send(Fence() as fence) if fence.member.device in stage.ready:
                    self.clock.log("%s is fenced: %s", fence.member.device, fence.evidence)
                    self.fenced.add(self.name_of(fence.member.device))
                    self.oracle.removes(self.removed)
                    sign = Fenced(*fence.member, fence.kind, fence.evidence)
                    failure = classify(sign, device_healthy=False, now=self.clock.now)
                    stage.fail(Failed(failure, None, None, None))
                case Send(FailureRecord(bans=bans)) if bans != self._bans:
                    self.clock.log("bans: %s", [(it.what, it.reason) for it in bans])
                    self._bans = bans
                    self._changed_at = self.clock.now
                    self.oracle.removes(self.removed)
                case Send(CheckLevelChanged() as order):
                    self.clock.log("%s", order.check_level)
                    self.ranks.receive(order)
                case Send(Quiesce() as order):
                    self._quiesce = order
                case Send(WarmSpares(_, members)):
                    self._warm_at = dict.fromkeys(members, self.clock.now + self.job.start_seconds)
                case Send(WriteSnapshot(snapshot, writers)):
                    for node in sorted(set(writers)):
                        stage.report(node, SnapshotWritten(node, snapshot, ""))
                case Finish(reason=reason) | Send(SaveRequested(last=True, reason=reason)):
                    self.oracle.halts(reason)
                    raise _Ended

    def _may_change_leader(self):
        if self.clock.rng.random() < self.job.leader_changes:
            self.clock.log("the leader changes")
            self._stage.now = self.clock.now
            self._stage.succeed()

    def _next_plan(self):
        stage = self._stage
        began = self.clock.now
        self._obey()
        while stage.controller.phase is not Phase.REBUILDING:
            self.clock.check(self.clock.now < began + HOUR, "the job waits for a plan in vain")
            if order := self._quiesce:
                self._quiesce = None
                if not order.in_place:
                    self._warm = {}
                stage.processes = self._warm
                stage.hold({name: plan for name, (plan, _) in self._snapshots.items()})
                stage.saved_steps = tuple(step - 1 for step in self.checkpoints)
                stage.answer()
            else:
                self.clock.now += 1
                stage.handle(Tick())
            self._obey()
        return stage.plan

    # The ranks.

    def _start(self, plan):
        clock = self.clock
        clock.log("%s", _Shown(plan))
        self.oracle.planned(plan)
        restore = plan.megatron.restore
        saved = self.checkpoints.get(plan.resume_step, self._first)
        self.newest = self._reported = self._snapshots[restore][1] if restore else saved
        clock.check(self.newest.step == plan.resume_step, "the plan's state does not exist")
        self.oracle.loads(plan, self.newest)
        self.checkpoints = {k: v for k, v in self.checkpoints.items() if k <= plan.resume_step}
        self._snapshots = {k: v for k, v in self._snapshots.items() if k.step < plan.resume_step}
        is_warm = plan.is_in_place and self._warm.keys() >= plan.members
        self._warm |= dict.fromkeys(plan.members, (Origin.KEPT,))
        self._warm_at = {}
        clock.now += self.job.start_seconds * (IN_PLACE if is_warm else 1)
        self._stage.report_all(
            PhaseDone(plan.generation, member, RecoveryPhase.RESUME, clock.now)
            for _, member in plan.placement
        )
        self._may_change_leader()
        self.ranks = Ranks(self, plan, self.newest)
        self._has_committed = False
        if plan.megatron.check_level.doubtful_since is not None:
            self._close_steps = CLOSE_STEPS

    def _train(self, until):
        """Train until the controller stops the ranks, or return True once the allocation ends."""
        ranks, clock = self.ranks, self.clock
        rerun = ranks.plan.pending_rerun
        tick_at = clock.now
        last = self.job.steps
        while ranks.state.step < last:
            step = ranks.state.step
            is_rerunning = rerun is not None and step <= rerun.step
            if self.oracle.is_over:
                raise _Ended
            if clock.now >= until and not is_rerunning:
                break
            event = min(last, self._events[bisect_left(self._events, step)])
            steps = int((min(tick_at, until) - clock.now) / ranks.step_seconds)
            if not self._has_committed:
                steps = max(steps, self.job.snapshot_interval)
            ranks.train(min(event - step, 1 if self._close_steps else max(1, steps)))
            if is_close := self._close_steps > 0:
                self._close_steps -= 1
                self._report_trained(step - 1)
            if is_rerunning or is_close or clock.now >= tick_at:
                if is_rerunning or is_close or not self._has_committed:
                    self._changed_at = clock.now
                self.commit()
                self._finish_warm_ups()
                self._stage.handle(Tick())
                self._obey()
                tick_at = self._next_tick()
            if self._quiesce and self._quiesce.urgent:
                return False
            if self._quiesce:
                last = min(last, ranks.state.step + PAUSE_STEPS)
        self.snapshot(ranks.state)
        self.commit()
        return not self._quiesce or last == self.job.steps

    def _report_trained(self, step):
        plan, now = self.ranks.plan, self.clock.now
        member = plan.placement[0].member
        if step >= max(plan.resume_step, self.newest.step):
            self._stage.report_all(
                [StepTrained(plan.generation, member, step, STEP_METRICS, now, now)]
            )

    def _next_tick(self):
        """The controller has nothing to do about most steps, so it hears of ever fewer."""
        now = self.clock.now
        calm = now - self._changed_at
        ends = (ban.until for ban in self._bans if ban.until and ban.until > now)
        may_grow = len(self.ranks.plan.members) < self.job.layout.workers and calm < HOUR / 6
        return min([now + calm * (2 if may_grow else 30), *ends, *self._warm_at.values()])

    def _finish_warm_ups(self):
        if self._warm_at and self.clock.now >= max(self._warm_at.values()):
            members, self._warm_at = self._warm_at, {}
            self._warm = dict.fromkeys(members, (Origin.WARM_SPARE,)) | self._warm
            self._stage.report_all(WarmedUp(self.ranks.plan.generation, it) for it in members)

    def snapshot(self, state):
        plan = self.ranks.plan
        self.newest = state
        self._snapshots[SnapshotId(plan.generation, state.step - 1)] = plan, state
        if len(self._snapshots) > (5 if self.job.policy == "rollback" else 2):
            del self._snapshots[next(iter(self._snapshots))]

    def returnable_states(self):
        """Return the states that a plan can load. A snapshot is committed one step late."""
        count = 2 if self.newest.step == self.ranks.state.step else 1
        states = [state for _, state in self._snapshots.values()][-count:]
        return [state for state in states if state.step >= self._reported.step] or [self.newest]

    def commit(self, state=None):
        state = state or self.newest
        if self._reported is state:
            return
        self._reported = state
        plan, now, step = self.ranks.plan, self.clock.now, state.step - 1
        seconds = self.ranks.step_seconds
        times = {"started_at": now - seconds, "compute_seconds": seconds}
        self._stage.report_all(
            step_done(plan.generation, member, step, now, replica=place.replica, **times)
            for place, member in (plan.placement[:1] if self._has_committed else plan.placement)
        )
        if not self._has_committed:
            self._has_committed = True
            self.journal.add(ResumedEntry(at=now, generation=plan.generation, step=step))
        is_due = state.step >= max(self.checkpoints, default=0) + self.job.steps / SAVES_PER_RUN
        if self.job.fault and is_due:
            self.checkpoints[state.step] = state
            saved = CheckpointId(step, plan.generation)
            self._stage.report_all([Finalized(saved, plan.placement[0].member, 9)])

    @property
    def kept_steps(self):
        """The steps with which a plan could begin. A run that has saved does not start over."""
        in_memory = (state.step for _, state in self._snapshots.values())
        return {*in_memory, *(self.checkpoints or [0])}

    def send_proofs(self, found):
        """Take a rank's proofs to the controller."""
        self.clock.log("%s has a proof", found.member.device)
        self.oracle.hears_of_proof(found.proofs[max(found.proofs)].step)
        self._close_steps = CLOSE_STEPS
        self._stage.report_all([found])
        self._may_change_leader()

    def send(self, anomaly):
        """Take a rank's report to the controller."""
        self.oracle.figures[f"{anomaly.diagnosis}, so {anomaly.remedy}"] += 1
        self.oracle.hears_of(anomaly)
        if anomaly.step < self.newest.step:
            # It only tells of a spike that is committed.
            self._stage.report(anomaly.member.device.node, anomaly)
            return
        verdict = anomaly.diagnosis, anomaly.remedy, [str(it.device) for it in anomaly.suspects]
        self.clock.log("step %d is %s, so %s %s: %s", anomaly.step, *verdict, anomaly.reason)
        self.commit(self.returnable_states()[0])
        self._stage.report(anomaly.member.device.node, anomaly)
        self._may_change_leader()
        # A fence may arrive before the step's snapshot is complete.
        if self.clock.rng.random() < 0.5:
            self._obey()
            if self._quiesce and self._quiesce.urgent:
                raise Abandoned


class _Shown:
    """A plan's line in the log, which is formatted only if the run fails."""

    def __init__(self, plan):
        self._plan = plan

    def __str__(self):
        plan = self._plan
        rows = (" ".join(str(it.device)[4:] for _, it in row) for row in plan.rows.values())
        text = f"plan {plan.generation} [{' | '.join(rows)}] from step {plan.resume_step}"
        if plan.pending_rerun:
            text += f" to rerun step {plan.pending_rerun.step}"
        return text


def faulty_world(seed, **fault):
    job = with_faulty_gpu(seed)
    job.fault = job.fault._replace(**fault)
    return _World(seed, job, FaultyOracle)


def world_that_needs_its_faulty_gpu(seed):
    job = with_needed_faulty_gpu(seed)
    return _World(seed, job, NeededOracle)


def world_with_false_proofs(seed, **false_proofs):
    job = with_false_proofs(seed)
    job.false_proofs = job.false_proofs._replace(**false_proofs)
    return _World(seed, job, HealthyOracle)


def healthy_world(seed):
    return _World(seed, with_spiky_data(seed), HealthyOracle)
