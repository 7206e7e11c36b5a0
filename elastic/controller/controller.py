"""The controller: a pure state machine that takes a job through its failures.

The controller receives events with the current time, and returns actions (effects) for the leader
to perform. `TABLE` has the handler for each phase and event, and `elastic.controller.base.phases`
has the transitions between phases. docs/protocol.md shows both tables.

A job starts in QUIESCING as recovery generation 1, in which all workers are awaited and none has to
stop. Every decision is in the store before anyone acts on it. So a new leader can continue from the
store, whichever phase the previous leader was lost in (`Controller.begin`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, get_args

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.base import journal_entries
from everstep.elastic.controller.base.ending import end
from everstep.elastic.controller.base.events import (
    AgentGone,
    Check,
    DomainLabels,
    Effect,
    Event,
    Finish,
    ForgetNode,
    LocationFailed,
    NodeLost,
    Outage,
    PodTrouble,
    Send,
    SnapshotsFound,
    Tick,
)
from everstep.elastic.controller.base.phases import OVER, Phase, ProtocolError
from everstep.elastic.controller.burn_in import BurnInJudge
from everstep.elastic.controller.changes.draining import Draining
from everstep.elastic.controller.failure_reports import record_failure, record_losses
from everstep.elastic.controller.job_kinds import create_job
from everstep.elastic.controller.reports import Reports
from everstep.elastic.controller.state.job import JobInputs
from everstep.elastic.controller.state.saves import NO_SAVES
from everstep.elastic.controller.state.saves_on_demand import SavesOnDemand
from everstep.elastic.controller.takeover import EMPTY_SNAPSHOT, JobSnapshot, TakeOver, take_over
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FaultHealedEntry, PodTroubleEntry
from everstep.elastic.protocol.journal.job import StoreOutageEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.requests import DrainRequestedEntry
from everstep.elastic.protocol.messages import (
    AgentRecord,
    CheckpointRequested,
    ComponentFault,
    DrainRequested,
    Failed,
    Fence,
    HealRequested,
    NodeAlive,
    NodeProgress,
    NodeReport,
    RollbackRequested,
    ScaleRequested,
    StopRequested,
    TimeLimitNear,
)
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import SettingsChanged, SettingsRequested, UpdateRequested
from everstep.health.events import DeviceId, FaultKind, Severity
from everstep.health.formatting import duration

DEFAULT_RERUNS = RerunConfig()


class Controller:
    """The state machine of one job. Call `begin` once, and then `handle` for each event."""

    def __init__(
        self,
        shape: JobShape,
        devices: tuple[DeviceId, ...],
        limits: HealthConfig,
        now: float,
        recorded: JobSnapshot = EMPTY_SNAPSHOT,
        checkpoints: CheckpointConfig = NO_SAVES,
        reruns: RerunConfig = DEFAULT_RERUNS,
    ) -> None:
        self._recorded = recorded
        progress = recorded.generation, recorded.plans, recorded.committed, recorded.record
        inputs = JobInputs(
            shape,
            devices,
            limits.model_copy(),
            checkpoints.model_copy(),
            reruns.model_copy(),
            *progress,
            recorded.operating,
        )
        self._job = create_job(inputs, now)
        self._draining = Draining(self._job, self._job.pauses)
        self._burn_in = BurnInJudge(self._job, recorded.burn_in)
        self._saves = SavesOnDemand(self._job)
        self._reports = Reports(self._job, self._saves)

    @property
    def phase(self) -> Phase:
        """The phase of the job."""
        return self._job.phases.current

    @property
    def generation(self) -> int:
        """The number of the newest recovery generation, which may not have its plan yet."""
        return self._job.generation

    @property
    def plans(self) -> Mapping[int, Plan]:
        """The most recent plans, by generation number. This is always the same object."""
        return self._job.plans

    @property
    def plan(self) -> Plan | None:
        """The newest plan."""
        return self._job.plan

    @property
    def operating(self) -> SettingsChanged:
        """The operating settings that updates have changed."""
        return self._job.operating.changed

    def begin(self, journaled: Journaled, now: float) -> list[Effect]:
        """Continue from the job's state in the store. Call this before the first event.

        `journaled` identifies the existing journal entries, which are not written again.
        """
        return [
            effect
            for effect in self.handle(TakeOver(self._recorded, journaled), now)
            if not (isinstance(effect, JournalEntry) and effect in journaled)
        ]

    def handle(self, event: Event | TakeOver, now: float) -> list[Effect]:
        """Handle one event, and return the actions (effects) that the leader performs in order.

        Raises ProtocolError if `TABLE` does not allow the event in the current phase.
        """
        handler = TABLE[self.phase].get(type(event))
        if handler is None:
            raise ProtocolError(
                f"The event {type(event).__name__} is not allowed in phase {self.phase}."
            )
        self._job.phases.begin_event()
        # This comes first, so that a plan made now may use a GPU whose quarantine is over.
        effects = [] if self.phase in OVER else self._job.policy.release(now, has_trained=False)
        effects += handler(self, event, now)
        if self.phase not in OVER:
            effects += self._job.after_event(now, is_tick=isinstance(event, Tick))
        if self.phase not in OVER:
            effects += self._draining.dismiss()
            effects += self._burn_in.judge()
        if effects and isinstance(finish := effects[-1], Finish):
            # The end closes the journal.
            effects[-1:] = [*self._saves.finish(finish), finish]
        return effects

    # Handlers. The first line of each is its summary in docs/protocol.md.

    def _ignore(self, event: Event, now: float) -> list[Effect]:
        """Do nothing."""
        return []

    def _take_over(self, event: TakeOver, now: float) -> list[Effect]:
        """Continue as the new leader from the job's state in the store."""
        if request := event.recorded.stop_requested:
            self._job.phases.record_request(request)
        self._burn_in.record(event.recorded.nodes)
        result = take_over(self._job, self._saves, event, now)
        return result + self._draining.improve(now) if self.phase is Phase.RUNNING else result

    def _agent_record(self, event: AgentRecord, now: float) -> list[Effect]:
        """Register a node's ready workers. Start a recovery if an agent restart killed ranks."""
        job = self._job
        if event.life > (job.members.life(event.node) or 0):
            job.quiescence.forget_memory(event.node)
        ended = job.members.add_record(event)
        self._burn_in.record([event])
        for device in filter(job.members.is_ready, event.devices):
            job.quarantine.record_return(device, now)
        # The previous agent was lost at an unknown time.
        evidence = "its agent was lost, and a new agent has started"
        result = record_losses(job, ended, evidence, now)
        result += job.locate([event.node])
        if ended & job.placed:
            names = ", ".join(str(member.device) for member in sorted(ended))
            result += job.stop_ranks(f"the agent of {names} restarted", now, urgent=True)
        return result

    def _agent_record_quiescing(self, event: AgentRecord, now: float) -> list[Effect]:
        """Record which of a node's workers are ready, while the job stops for a reconfiguration.

        The next plan is made if all workers have stopped. If the node's agent has restarted and
        ranks died with it, the recovery starts over.
        """
        result = self._agent_record(event, now)
        return (
            result if self._job.phases.is_interrupted else result + self._job.plan_if_quiesced(now)
        )

    def _agent_record_running(self, event: AgentRecord, now: float) -> list[Effect]:
        """Record which of a node's workers are ready, while the job trains.

        The job is reconfigured if ranks have died, if it can use new workers, or if it can move off
        a draining node.
        """
        result = self._agent_record(event, now)
        return result if self._job.phases.is_interrupted else result + self._draining.improve(now)

    def _failed(self, event: Failed, now: float) -> list[Effect]:
        """Record a worker's failure, and start a recovery if the job needs that worker."""
        job = self._job
        member = event.member
        if not job.failures.record_incident(event):
            return []
        involved = member in job.placed
        is_new = not job.members.is_gone(member)
        job.members.remove(member)
        job.quiescence.record_lost(member)
        result: list[Effect] = [record_failure(job, event)]
        generation = job.planned
        # An update may crash or run out of memory on any GPU, and the old command then returns.
        is_trial = job.updates.is_on_trial(generation)
        is_excused = is_trial and event.failure.severity is Severity.TRANSIENT
        is_excused |= job.errors.is_excused(event, generation, job.step_in_flight())
        if is_new and not is_excused:
            result += job.quarantine.record_failures([event.failure], now)
        if involved and job.plans:
            device = event.failure.device
            kind = event.failure.kind
            result += job.stop_ranks(f"{device} {kind}", now, urgent=True)
        # Before the first plan there is nothing to recover: the agent replaces the worker, or the
        # start times out.
        return result

    def _node_lost(self, event: NodeLost, now: float) -> list[Effect]:
        """Record the loss of a node's workers, and start a recovery if the job needs them."""
        job = self._job
        lost = job.members.remove_node(event.node)
        needed = lost & job.placed if job.plans else set()
        result = record_losses(job, lost, event.evidence, now, is_host_silent=event.is_host_silent)
        if needed:
            result += job.stop_ranks(f"node{event.node} is lost", now, urgent=True)
        return result

    def _agent_gone(self, event: AgentGone, now: float) -> list[Effect]:
        """Unregister a dead agent and treat its node as lost, unless a newer agent runs there."""
        if self._job.members.life(event.node) != event.life:
            return []
        lost = NodeLost(event.node, "its agent's connections closed, and its host refuses new ones")
        return [ForgetNode(event.node), *self._node_lost(lost, now)]

    def _component_fault(self, event: ComponentFault, now: float) -> list[Effect]:
        """Record an injected fault."""
        self._job.failures.record_component_fault(event)
        self._job.errors.record_other_cause(self._job.step_in_flight())
        return [journal_entries.component_fault_entry(event)]

    def _node_alive(self, event: NodeAlive, now: float) -> list[Effect]:
        """Record that a node's agent answered the liveness check of a recovery."""
        if event.generation == self._job.generation:
            self._job.quiescence.record_agent_alive(event.node)
        return []

    def _node_report(self, event: NodeReport, now: float) -> list[Effect]:
        """Record that a node's workers have stopped for a reconfiguration.

        The next plan is made once all of the job's workers have stopped.
        """
        if event.generation != self._job.generation:
            return []
        self._job.quiescence.add_report(event)
        return self._job.plan_if_quiesced(now)

    def _node_progress(self, event: NodeProgress, now: float) -> list[Effect]:
        """Record a node's committed steps, saves and stalls, and how a training script ended."""
        return self._reports.record(event, now)

    def _node_progress_adopting(self, event: NodeProgress, now: float) -> list[Effect]:
        """Record a node's progress during a recovery, and end the job if training is complete.

        The progress includes committed steps, saves, stalls and finished recovery phases. Another
        recovery starts if a worker cannot load the checkpoint to resume from.
        """
        result = self._node_progress(event, now)
        if self._job.phases.is_interrupted:
            return result
        if self.phase is Phase.RUNNING:
            return result + self._end_or_improve(now)
        return result + self._job.complete_if_done(now)

    def _node_progress_running(self, event: NodeProgress, now: float) -> list[Effect]:
        """Record a node's training progress. End the job or switch to a better plan if due.

        The progress includes committed steps, saves and stalls. The job ends if it has finished.
        """
        result = self._node_progress(event, now)
        if self._job.phases.is_interrupted:
            return result
        return [*result, *self._job.forget_plans(), *self._end_or_improve(now)]

    def _end_or_improve(self, now: float) -> list[Effect]:
        return self._job.complete_if_done(now) or self._draining.improve(now)

    def _snapshots_found(self, event: SnapshotsFound, now: float) -> list[Effect]:
        """Record the snapshots on disk, and make the next plan if it was waiting for them."""
        result = self._job.record_report(event, now)
        return result + self._job.plan_if_quiesced(now) if self.phase is Phase.QUIESCING else result

    def _location_failed(self, event: LocationFailed, now: float) -> list[Effect]:
        """Record why checkpoints cannot be listed."""
        return self._job.saves.record_problem(event.problem)

    def _tick_quiescing(self, event: Tick, now: float) -> list[Effect]:
        """Enforce timeouts while the workers stop for a new plan, and kill late workers.

        The recovery restarts if an agent does not answer or the workers deadlock. When the job is
        first starting, it starts without the late workers if spares can replace them.
        """
        job = self._job
        limits = self._job.limits
        if not job.plans and not job.members.has_agent:
            # The time for the start runs from the first agent's registration.
            job.quiescence.extend(now, job.start.seconds)
        job.quiescence.postpone(event.lag)
        result = job.end_if_saved(now)
        if self._job.phases.is_interrupted:
            return result
        result += job.quiescence.excuse_majority(now, limits.agent_timeout_seconds)
        for node in job.quiescence.silent_nodes(now):
            job.members.silent.add(node)
            waited = limits.agent_timeout_seconds
            evidence = f"its agent did not answer the controller within {duration(waited)}"
            result += [ForgetNode(node), *self._node_lost(NodeLost(node, evidence), now)]
            if self.phase in OVER:
                break
        result = result or job.break_stall(job.quiescence.awaited, now)
        if not result and (planned := job.retry_plan(now)) is not None:
            return planned
        if self._reports.profiles.blocks_any(job.quiescence.awaited, now):
            job.quiescence.extend(now, job.quiescence.timeout_seconds)
        if result or not job.quiescence.is_late(now):
            return result
        if not job.plans:
            if verdict := self._burn_in.judge(may_wait=False):
                job.quiescence.extend(now, limits.quiesce_timeout_seconds)
                return verdict
            has_checkpoint = job.saves.is_on and job.saves.newest is not None
            start = job.start.without_late_workers(job.shape, has_checkpoint=has_checkpoint)
            if isinstance(start, NoPlan):
                return job.halt(start.reason, now)
            return [start, *job.plan_now(now)]
        if job.quiescence.has_fenced and not job.quiescence.agents_asked:
            return job.stop_ranks(
                "agents did not kill their hung workers", now, urgent=True, ask_agents=True
            )
        waited = job.quiescence.timeout_seconds
        job.quiescence.record_fences(now, limits.quiesce_timeout_seconds)
        evidence = f"did not stop for the recovery within {duration(waited)} and was killed"
        late = sorted(job.quiescence.awaited)
        return [Send(Fence(member, FaultKind.HANG, evidence)) for member in late]

    def _tick_adopting(self, event: Tick, now: float) -> list[Effect]:
        """Restart the recovery on an unexplained connection loss, or if the workers deadlock."""
        return self._check_waits(self._job.adoption.awaited, now)

    def _tick_running(self, event: Tick, now: float) -> list[Effect]:
        """Replan for a lost connection, a deadlock or a better plan. Request a save that is due."""
        job = self._job
        result = self._check_waits(job.unfinished(), now)
        checks: tuple[Check, ...] = (
            self._draining.rescale,
            self._draining.improve,
            self._draining.mitigate_stragglers,
            *job.running_checks(),
            self._draining.advance_update,
            self._saves.save_if_due,
        )
        for check in checks:
            result = result if self._job.phases.is_interrupted else result + check(now)
        return result

    def _check_waits(self, awaited: Iterable[Member], now: float) -> list[Effect]:
        job = self._job
        if ending := job.end_if_saved(now):
            return ending
        if (cause := job.adoption.overdue(now)) is not None:
            return job.recover_blindly(cause, now)
        return job.break_stall(awaited, now)

    def _outage(self, event: Outage, now: float) -> list[Effect]:
        """Extend all deadlines by the length of a store outage, in which nobody could report."""
        self._job.quiescence.postpone(event.seconds)
        self._job.adoption.postpone(event.seconds)
        self._job.stalls.postpone(event.seconds)
        self._job.storage.postpone(event.seconds)
        return [StoreOutageEntry(seconds=event.seconds)]

    def _pod_trouble(self, event: PodTrouble, now: float) -> list[Effect]:
        """Record the reason that Kubernetes gives for a node's missing agent."""
        return [PodTroubleEntry(node=event.node, reason=event.reason)]

    def _domain_labels(self, event: DomainLabels, now: float) -> list[Effect]:
        """Record the NVLink domains that the labels of Kubernetes nodes name."""
        self._job.fabrics.labels.update(event.domains)
        return self._job.locate(self._job.members.agents)

    def _drain_requested(self, event: DrainRequested, now: float) -> list[Effect]:
        """Record that a node's drain was requested or canceled."""
        if not self._job.members.ask_to_leave(event.node, event.reason):
            return []
        return [DrainRequestedEntry(node=event.node, reason=event.reason)]

    def _update_requested(self, event: UpdateRequested, now: float) -> list[Effect]:
        """Record a request to run new settings, arguments or code."""
        return self._job.updates.record_request(event)

    def _settings_requested(self, event: SettingsRequested, now: float) -> list[Effect]:
        """Change operating settings at once, or record why they are refused."""
        return self._job.record_settings_request(event)

    def _scale_requested(self, event: ScaleRequested, now: float) -> list[Effect]:
        """Record the requested size of the job, or the reason why that size is impossible."""
        return self._job.record_scale_request(event)

    def _rollback_requested(self, event: RollbackRequested, now: float) -> list[Effect]:
        """Record a request to return to an earlier step."""
        return self._job.record_rollback_request(event)

    def _checkpoint_requested(self, event: CheckpointRequested, now: float) -> list[Effect]:
        """Record that a user waits for a checkpoint, after which the job trains on."""
        return self._saves.record_request(event.id)

    def _time_limit_near(self, event: TimeLimitNear, now: float) -> list[Effect]:
        """Make a checkpoint due, after which the job trains on."""
        self._job.saves.record_time_limit(event)
        return []

    def _heal_requested(self, event: HealRequested, now: float) -> list[Effect]:
        """Record that an injected fault is over."""
        return [FaultHealedEntry(fault=event.fault)]

    def _stop_requested(self, event: StopRequested, now: float) -> list[Effect]:
        """End the job. If the request says so, first save a checkpoint of the current step."""
        job = self._job
        job.phases.record_request(event)
        # Even with nothing to save, the first SIGTERM must reach the script's handler.
        if event.save or (event.is_urgent and job.ending is None):
            return job.stop_saved(event.outcome, event.reason, now, is_urgent=event.is_urgent)
        return end(job.phases, event.outcome, event.reason + job.discard_note())


_Handlers = Mapping[type[Any], Callable[[Controller, Any, float], list[Effect]]]

_WHILE_LIVE: _Handlers = {
    TakeOver: Controller._take_over,
    Failed: Controller._failed,
    NodeLost: Controller._node_lost,
    AgentGone: Controller._agent_gone,
    ComponentFault: Controller._component_fault,
    SnapshotsFound: Controller._snapshots_found,
    LocationFailed: Controller._location_failed,
    PodTrouble: Controller._pod_trouble,
    DomainLabels: Controller._domain_labels,
    Outage: Controller._outage,
    StopRequested: Controller._stop_requested,
    DrainRequested: Controller._drain_requested,
    ScaleRequested: Controller._scale_requested,
    UpdateRequested: Controller._update_requested,
    SettingsRequested: Controller._settings_requested,
    RollbackRequested: Controller._rollback_requested,
    CheckpointRequested: Controller._checkpoint_requested,
    TimeLimitNear: Controller._time_limit_near,
    HealRequested: Controller._heal_requested,
}

_ADOPTING: _Handlers = {
    **_WHILE_LIVE,
    AgentRecord: Controller._agent_record,
    NodeAlive: Controller._ignore,
    NodeReport: Controller._ignore,
    NodeProgress: Controller._node_progress_adopting,
    Tick: Controller._tick_adopting,
}


TABLE: Mapping[Phase, _Handlers] = {
    Phase.QUIESCING: {
        **_WHILE_LIVE,
        AgentRecord: Controller._agent_record_quiescing,
        NodeAlive: Controller._node_alive,
        NodeReport: Controller._node_report,
        NodeProgress: Controller._node_progress,
        Tick: Controller._tick_quiescing,
    },
    Phase.REBUILDING: _ADOPTING,
    Phase.RESHARDING: _ADOPTING,
    Phase.RESUMING: _ADOPTING,
    Phase.RUNNING: {
        **_ADOPTING,
        AgentRecord: Controller._agent_record_running,
        NodeProgress: Controller._node_progress_running,
        Tick: Controller._tick_running,
    },
    **{phase: dict.fromkeys(get_args(Event), Controller._ignore) for phase in OVER},
}
"""The controller's event handlers, by phase and event type. A new leader passes through the same
phases as its predecessor."""
