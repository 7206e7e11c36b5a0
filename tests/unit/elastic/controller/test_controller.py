"""The controller: events in every phase, and what single events do."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from builders import LIMITS, failed, member_on
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.controller.base.events import (
    AgentGone,
    DomainLabels,
    Event,
    Finish,
    NodeLost,
    Outage,
    PodTrouble,
    Send,
    Tick,
)
from everstep.elastic.controller.base.phases import OVER, Phase, ProtocolError
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import QuiesceEntry
from everstep.elastic.protocol.keys import agent_key, key_of
from everstep.elastic.protocol.messages import (
    AgentRecord,
    ComponentFault,
    ConnectionLost,
    DrainRequested,
    Failed,
    NodeAlive,
    NodeProgress,
    NodeReport,
    PhaseDone,
    Quiesce,
    RecoveryPhase,
    ScaleRequested,
    Stop,
    StopRequested,
)
from everstep.elastic.protocol.plan import Action
from everstep.health.events import DeviceId

EVENTS: dict[type[Event], Callable[[MegatronStage], Event]] = {
    AgentRecord: lambda stage: AgentRecord(0, 1, (), (), "node0:7"),
    Failed: lambda stage: failed(member_on(7, 7), stage.now),
    ComponentFault: lambda stage: ComponentFault(1, "agent", 7, 3, stage.now),
    NodeAlive: lambda stage: NodeAlive(stage.controller.generation, 0),
    AgentGone: lambda stage: AgentGone(7, 1),
    NodeLost: lambda stage: NodeLost(7, "its agent's lease ended"),
    Outage: lambda stage: Outage(3.0),
    NodeReport: lambda stage: NodeReport(stage.controller.generation, 0, ()),
    NodeProgress: lambda stage: NodeProgress(0, ()),
    PodTrouble: lambda stage: PodTrouble(0, "ImagePullBackOff"),
    DomainLabels: lambda stage: DomainLabels({"gpu-7": "rack"}),
    Tick: lambda stage: Tick(),
    StopRequested: lambda stage: StopRequested("enough"),
    ScaleRequested: lambda stage: ScaleRequested("a", 1, "the nodes are needed"),
    DrainRequested: lambda stage: DrainRequested(0, "its machine is to go"),
}


GPU = DeviceId(0, 1)


def training(**options) -> MegatronStage:
    stage = MegatronStage(**options)
    stage.commit(3)
    return stage


def finish_phases(stage: MegatronStage, *phases: RecoveryPhase) -> None:
    for member in stage.ranks:
        done = (PhaseDone(stage.plan.generation, member, phase, stage.now) for phase in phases)
        stage.report(member.device.node, *done)


def in_phase(phase: Phase) -> MegatronStage:
    """A stage whose controller came to `phase` by events."""
    stage = training()
    if phase is Phase.COMPLETED:
        stage.finalize(3)
        stage.script_ends(3)
    elif phase is Phase.HALTED:
        stage.handle(StopRequested("enough"))
    elif phase is not Phase.RUNNING:
        stage.kill(GPU)
    if phase in (Phase.REBUILDING, Phase.RESHARDING, Phase.RESUMING):
        stage.answer()
    if phase is Phase.RESHARDING:
        finish_phases(stage, RecoveryPhase.REBUILD)
    if phase is Phase.RESUMING:
        finish_phases(stage, RecoveryPhase.REBUILD, RecoveryPhase.RESHARD)
    return stage


@pytest.mark.parametrize("phase", Phase)
@pytest.mark.parametrize("event", EVENTS)
def test_every_event_is_taken_in_every_phase(phase: Phase, event: type[Event]) -> None:
    stage = in_phase(phase)
    assert stage.controller.phase is phase
    generation = stage.controller.generation
    effects = stage.controller.handle(EVENTS[event](stage), stage.now)
    assert stage.controller.generation >= generation
    if phase in OVER:
        assert effects == [] and stage.controller.phase is phase
    elif event is StopRequested:
        reason = "enough; this discards 4 iterations"
        assert effects == [Send(Stop(reason, "interrupted")), Finish("interrupted", reason)]
        assert stage.controller.phase is Phase.HALTED


@pytest.mark.parametrize("phase", Phase)
def test_a_foreign_event_is_a_protocol_error_that_names_event_and_phase(phase: Phase) -> None:
    foreign = Quiesce(1, True, (), "")
    with pytest.raises(ProtocolError, match=f"Quiesce is not allowed in phase {phase}"):
        in_phase(phase).controller.handle(foreign, 0.0)  # type: ignore[arg-type]


def test_effects_of_a_failure_are_ordered_the_decision_before_what_follows_from_it() -> None:
    stage = training()
    failure, order, entry, *_ = stage.handle(failed(stage.ranks[0], stage.now))
    assert isinstance(failure, FailureEntry)
    assert isinstance(order, Send) and isinstance(order.message, Quiesce)
    assert isinstance(entry, QuiesceEntry) and entry.reason == order.message.reason


def test_a_dead_worker_is_not_placed_when_a_late_record_still_lists_it() -> None:
    stage = training()
    lost = stage.ready[GPU] = stage.kill(GPU)
    stage.record(GPU.node)
    stage.answer()
    stage.wait(LIMITS.spawn_timeout_seconds)
    assert stage.plan.generation == 2 and lost not in stage.ranks


def test_a_failure_that_an_agent_writes_again_is_not_a_second_one() -> None:
    stage = training()
    report = failed(stage.ready[GPU], stage.now)
    assert stage.handle(report)
    assert stage.handle(report) == []
    assert stage.controller.generation == 2


def test_a_long_job_leaves_no_more_keys_than_a_short_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """And a new leader in the end knows the same plans."""
    monkeypatch.setattr("everstep.elastic.protocol.plan_history.KEPT_PLANS", 2)
    stage = training()
    sizes = []
    for _ in range(24):
        stage.now += LIMITS.flap_window_seconds
        stage.replace(stage.kill(GPU, starting=True))
        stage.answer()
        stage.run()
        stage.commit(stage.plan.resume_step + 1)
        # Failures stay: a late record must not bring a dead worker back.
        sizes.append(len([key for key in stage._stored if "/events/" not in key]))
    assert stage.controller.generation == 25
    assert max(sizes[3:]) == max(sizes[3:6])
    plans = dict(stage.controller.plans)
    assert 2 <= len(plans) < 4
    stage.succeed()
    assert stage.controller.plans.items() >= dict(list(plans.items())[-2:]).items()


@pytest.mark.parametrize(("committed", "phase"), [(997, Phase.QUIESCING), (998, Phase.RUNNING)])
def test_no_replica_returns_in_the_last_step(committed: int, phase: Phase) -> None:
    stage = training()
    lost = stage.kill(GPU)
    stage.answer()
    stage.run()
    stage.commit(committed)
    stage.replace(lost)
    assert stage.controller.phase is phase


def test_late_reports_of_an_earlier_generation_change_nothing() -> None:
    stage = in_phase(Phase.REBUILDING)
    assert stage.report(1, ConnectionLost(1, member_on(1, 0), "closed by peer")) == []
    assert stage.wait(5.0) == [] and stage.controller.phase is Phase.REBUILDING


def test_a_later_part_that_all_finished_finishes_the_earlier_ones() -> None:
    stage = in_phase(Phase.REBUILDING)
    finish_phases(stage, RecoveryPhase.RESHARD)
    assert stage.controller.phase is Phase.RESUMING
    assert [it["phase"] for it in stage.entries("phase_done")[-2:]] == ["rebuild", "reshard"]


def test_however_many_fail_at_once_it_is_one_recovery() -> None:
    replicas = LIMITS.max_fruitless_recoveries + 3
    stage = training(shape=shape_of(replicas=replicas, batch=2 * replicas))
    for node in range(replicas - 1):
        stage.replace(stage.kill(DeviceId(node, 0), starting=True))
    stage.answer()
    assert stage.controller.phase is Phase.REBUILDING
    assert len(stage.ranks) == 2 * replicas and not stage.plan.megatron.saves_first


def test_a_successor_announces_a_loss_that_nobody_handled() -> None:
    stage = training()
    first, second = stage.kill(GPU), member_on(1, 1)
    unseen = failed(second, stage.now)
    stage._stored[key_of("job", unseen)] = unseen
    stage._journaled, stage.effects = Journaled(), []
    stage.succeed()
    assert [order.lost for order in stage.sent(Quiesce)] == [(first, second)]
    assert [entry["generation"] for entry in stage.entries("quiesce")] == [2, 3]


@pytest.mark.parametrize("announced", [False, True])
def test_a_successor_repeats_the_plans_that_no_file_took(announced: bool) -> None:
    stage = training()
    for node in (0, 1):
        stage.kill(DeviceId(node, 0))
        stage.answer()
        stage.run()
    if announced:
        stage.kill(DeviceId(2, 0), starting=True)
    stage._journaled, stage.effects = Journaled(), []
    stage.succeed()
    assert [entry["generation"] for entry in stage.entries("plan")] == [1, 2, 3]


def test_a_job_of_which_only_the_store_is_left_goes_on_from_its_checkpoint() -> None:
    stage = training(shape=shape_of(replicas=2, fewest_replicas=2))
    stage.finalize(3)
    stage.saved_steps = (3,)
    stage.memory.clear()
    for node in (0, 1):
        del stage._stored[agent_key("job", node)]
    stage.now += 100.0
    stage.succeed()
    # Hosts come back one after the other.
    for node in (0, 1):
        assert stage.controller.phase is Phase.QUIESCING
        stage.node_returns(node)
        stage.answer(node)
    plan = stage.plan
    assert (plan.action, plan.checkpoint, plan.resume_step) == (
        Action.RESTORE,
        CheckpointId(3, 1),
        4,
    )
