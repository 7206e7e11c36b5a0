"""The controller: events in every phase, and what single events do."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from builders import LIMITS, committed, failed, job_shape, limits, prepared
from journals import fields_of
from stage import Stage, running

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import (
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
from everstep.elastic.controller.phases import OVER, Phase, ProtocolError
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PlanEntry, QuiesceEntry
from everstep.elastic.protocol.keys import agent_key, key_of
from everstep.elastic.protocol.messages import (
    AgentRecord,
    ComponentFault,
    DrainRequested,
    Failed,
    NodeAlive,
    NodeProgress,
    NodeReport,
    Quiesce,
    RecoveryPhase,
    SaveRequested,
    ScaleRequested,
    Stop,
    StopRequested,
)
from everstep.elastic.protocol.plan import Action, StateSource
from everstep.elastic.protocol.topology import Member

EVENTS: dict[type[Event], Callable[[Stage], Event]] = {
    AgentRecord: lambda stage: AgentRecord(0, 1, (), (), "node0:7"),
    Failed: lambda stage: failed(stage.member(7, 7), stage.now),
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


def in_phase(phase: Phase) -> Stage:
    """A stage whose controller came to `phase` by events."""
    stage = running()
    match phase:
        case Phase.RUNNING:
            return stage
        case Phase.COMPLETED:
            stage.steps(9)
            return stage
        case Phase.HALTED:
            stage.stop("enough")
            return stage
    stage.failed(stage.member(0, 1))
    if phase is Phase.QUIESCING:
        return stage
    stage.answers({m: committed(3) for m in stage.placed if m != stage.member(0, 1)})
    if phase is Phase.RESHARDING:
        stage.phases(RecoveryPhase.REBUILD)
    if phase is Phase.RESUMING:
        stage.phases(RecoveryPhase.REBUILD, RecoveryPhase.RESHARD)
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
        assert effects == [Send(Stop("enough", "interrupted")), Finish("interrupted", "enough")]
        assert stage.controller.phase is Phase.HALTED


@pytest.mark.parametrize("phase", Phase)
def test_a_foreign_event_is_a_protocol_error_that_names_event_and_phase(phase: Phase) -> None:
    foreign = Quiesce(1, True, (), "")
    with pytest.raises(ProtocolError, match=f"Quiesce is not allowed in phase {phase}"):
        in_phase(phase).controller.handle(foreign, 0.0)  # type: ignore[arg-type]


# Scenarios. Each ends with what matters in it; the transcript holds the rest.


def test_effects_of_a_failure_are_ordered_the_decision_before_what_follows_from_it() -> None:
    stage = running()
    effects = stage.failed(stage.member(0, 0))
    assert isinstance(effects[0], FailureEntry)
    assert isinstance(effects[1], Send) and isinstance(effects[1].message, Quiesce)
    assert isinstance(effects[2], QuiesceEntry)
    assert effects[2].reason == effects[1].message.reason


def test_a_dead_worker_is_not_placed_when_a_late_record_still_lists_it() -> None:
    stage = running()
    lost = stage.member(0, 0)
    stage.failed(lost)
    stage.returns(0, 0, 1)
    stage.answers({m: committed(0) for m in stage.placed if m != lost})
    assert lost not in stage.placed


def test_a_failure_that_an_agent_writes_again_is_not_a_second_one() -> None:
    stage = running()
    member = stage.member(1, 1)
    assert stage.failed(member)
    generation = stage.controller.generation
    assert stage.failed(member) == []
    assert stage.controller.generation == generation


def test_a_long_job_leaves_no_more_keys_than_a_short_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """And a new leader in the end knows the same plans."""
    monkeypatch.setattr("everstep.elastic.controller.job.KEPT_PLANS", 2)
    stage = Stage(job_shape(steps=100), limits(max_recoveries=100))
    stage.start()
    newest = -1

    def train() -> None:
        nonlocal newest
        for _ in range(2):
            newest += 1
            stage.steps(newest)

    train()
    sizes = []
    for round_number in range(1, 13):
        stage.now += LIMITS.flap_window_seconds
        stage.failed(stage.member(0, 0, round_number))
        stage.answers({m: committed(newest) for m in alive(stage, round_number)})
        stage.phases()
        train()
        stage.returns(0, 0, round_number + 1)
        stage.answers({m: committed(newest) for m in stage.placed})
        stage.phases()
        train()
        # Failures stay: a late record must not bring a dead worker back.
        sizes.append(len([key for key in stage.stored if "/events/" not in key]))
    assert stage.controller.generation == 25
    assert max(sizes[3:]) == max(sizes[3:6])
    plans = dict(stage.controller.plans)
    assert 2 <= len(plans) < 4
    stage.succeed()
    assert stage.controller.plans.items() >= dict(list(plans.items())[-2:]).items()


def alive(stage: Stage, incarnation: int) -> list[Member]:
    return [m for m in stage.placed if m != stage.member(0, 0, incarnation)]


def test_no_replica_grows_in_the_last_step() -> None:
    stage = running(steps=3)
    lost = stage.member(0, 1)
    stage.failed(lost)
    stage.answers({m: committed(1) for m in stage.placed if m != lost})
    stage.phases()
    stage.returns(0, 1, 2)
    assert stage.effects == [] and stage.controller.phase is Phase.RUNNING


def test_late_reports_of_an_earlier_generation_change_nothing() -> None:
    stage = in_phase(Phase.REBUILDING)
    stage.connection_lost(stage.member(1, 0), generation=1)
    assert stage.effects == []
    stage.wait(5.0)
    assert stage.effects == [] and stage.controller.phase is Phase.REBUILDING


def test_a_later_part_that_all_finished_finishes_the_earlier_ones() -> None:
    stage = in_phase(Phase.REBUILDING)
    stage.phases(RecoveryPhase.RESHARD)
    assert stage.controller.phase is Phase.RESUMING
    entries = [effect for effect in stage.effects if isinstance(effect, JournalEntry)]
    assert [entry.phase for entry in entries] == ["rebuild", "reshard"]


def test_a_step_that_only_the_dead_committed_is_redone_and_not_lost() -> None:
    stage = running()
    stage.steps(3)
    dead = stage.member(0, 0)
    stage.steps(4, [dead])
    stage.failed(dead)
    stage.answers({m: prepared(4) for m in stage.placed if m != dead})
    entry = next(e for e in stage.effects if isinstance(e, PlanEntry))
    assert (entry.resume_step, entry.lost_steps) == (4, 0)
    assert entry.redone is True


def test_a_job_is_not_complete_before_a_survivor_applied_the_last_vote() -> None:
    stage = running(steps=4)
    stage.steps(2)
    dead, behind, ahead = stage.member(0, 0), stage.member(0, 1), stage.member(1, 0)
    stage.failed(dead)
    stage.answers({behind: prepared(3), ahead: committed(3), stage.member(1, 1): committed(3)})
    assert stage.plan.resume_step == 4 and stage.plan.apply_vote is not None
    # A report of `ahead`, before `behind` has reported that it committed step 3.
    stage.steps(3, [ahead])
    assert stage.controller.phase is Phase.REBUILDING


@pytest.mark.parametrize("received", [True, False])
def test_a_kill_while_the_first_generation_is_adopted_does_not_end_the_job(
    received: bool,
) -> None:
    stage = Stage(job_shape())
    for node in (0, 1):
        stage.ready(node)
    dead = stage.member(0, 0)
    stage.failed(dead)
    alive = [m for m in stage.placed if m != dead]
    for report in stage.initial_answers(alive, received=received):
        stage.handle(report)
    # Nothing was computed yet: whoever is left can be initialised again.
    assert stage.controller.phase is Phase.REBUILDING, stage.effects
    assert stage.plan.generation == 2 and stage.plan.state_source is StateSource.INITIALIZE


def test_recoveries_that_lead_nowhere_end_the_job_with_the_last_cause() -> None:
    stage = running()
    for _ in range(LIMITS.max_fruitless_recoveries + 1):
        stage.connection_lost(stage.member(0, 0))
        stage.wait(2.0)
        if stage.controller.phase is Phase.QUIESCING:
            stage.answers({member: committed(-1) for member in stage.placed})
    assert stage.controller.phase is Phase.HALTED
    finish = next(effect for effect in stage.effects if isinstance(effect, Finish))
    assert "4 recoveries in a row without a committed step" in finish.reason


def test_however_many_fail_at_once_it_is_one_recovery() -> None:
    replicas = LIMITS.max_fruitless_recoveries + 3
    stage = Stage(job_shape(replicas=replicas), limits(max_recoveries=100))
    stage.start()
    lost = [stage.member(node, 0) for node in range(replicas - 1)]
    for member in lost:
        stage.failed(member)
    stage.answers({member: committed(-1) for member in stage.placed if member not in lost})
    assert stage.controller.phase is Phase.REBUILDING
    assert len(stage.plan.placement) == 2 * replicas - len(lost)


@pytest.mark.parametrize("successors", [False, True])
def test_steps_that_were_committed_and_are_done_again_are_counted(
    successors: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Stage, "successors", successors)
    stage = running()
    stage.steps(5)
    dead = stage.member(0, 0)
    stage.failed(dead)
    # They committed step 5, and answer as if they had never done so.
    stage.answers({m: committed(3) for m in stage.placed if m != dead})
    entry = next(e for e in stage.effects if isinstance(e, PlanEntry))
    assert (entry.resume_step, entry.lost_steps) == (4, 2)


def test_a_successor_announces_a_loss_that_nobody_handled() -> None:
    stage = running()
    stage.steps(3)
    first, second = stage.member(0, 0), stage.member(1, 1)
    stage.failed(first)
    stage.journaled = Journaled()
    unseen = failed(second, stage.now)
    stage.stored[key_of("job", unseen)] = unseen
    effects = stage.succeed()
    quiesce = next(e.message for e in effects if isinstance(e, Send))
    assert isinstance(quiesce, Quiesce) and quiesce.lost == (first, second)
    written = [
        (e.event, fields_of(e).get("generation")) for e in effects if isinstance(e, JournalEntry)
    ]
    assert ("quiesce", 2) in written and ("quiesce", 3) in written


@pytest.mark.parametrize("announced", [False, True])
def test_a_successor_repeats_the_plans_that_no_file_took(announced: bool) -> None:
    stage = running()
    for slot in (0, 1):
        lost = stage.member(0, slot)
        stage.failed(lost)
        stage.answers({member: committed(0) for member in stage.placed if member != lost})
        stage.phases()
    if announced:
        stage.failed(stage.member(1, 0))
    stage.journaled = Journaled()
    written = [effect.generation for effect in stage.succeed() if isinstance(effect, PlanEntry)]
    assert written == [1, 2, 3]


def saving() -> Stage:
    """A job runs, on two nodes, and saves checkpoints."""
    stage = Stage(job_shape(replicas=2, steps=20), checkpoints=CheckpointConfig(every_steps=4))
    for node in (0, 1):
        stage.ready(node)
    stage.found()
    stage.phases()
    return stage


def test_a_job_of_which_only_the_store_is_left_goes_on_from_its_checkpoint() -> None:
    stage = saving()
    saved = CheckpointId(3, 1)
    stage.steps(3)
    stage.written(saved, stage.placed)
    stage.finalized(saved)
    for node in (0, 1):
        del stage.stored[agent_key("job", node)]
    stage.journaled = Journaled()
    stage.now += 100.0
    stage.succeed()
    assert stage.controller.phase is Phase.QUIESCING
    # Hosts come back one after the other.
    stage.node_returns(0)
    assert stage.controller.phase is Phase.QUIESCING
    stage.node_returns(1)
    plan = stage.plan
    assert (plan.action, plan.checkpoint, plan.resume_step) == (Action.RESTORE, saved, 4)


def test_a_job_whose_workers_do_not_come_back_halts_in_time() -> None:
    stage = saving()
    for node in (0, 1):
        stage.node_lost(node)
    stage.wait(LIMITS.spawn_timeout_seconds - 1.0)
    assert stage.controller.phase is Phase.QUIESCING
    stage.wait(1.0)
    assert stage.controller.phase is Phase.HALTED


@pytest.mark.parametrize("gives_up", [False, True])
def test_the_workers_that_are_replaced_go_on_without_one_that_is_not(gives_up: bool) -> None:
    stage = saving()
    for member in list(stage.placed):
        stage.failed(member)
    for node in (0, 1):
        stage.starts_others(node)
    stage.returns(0, 0, 2)
    assert stage.controller.phase is Phase.QUIESCING
    if gives_up:
        stage.ready(1)
    else:
        stage.wait(LIMITS.spawn_timeout_seconds)
    assert stage.placed == [stage.member(0, 0, 2)]
    assert stage.plan.rolls_back


def test_the_wait_for_a_replacement_counts_from_the_start_of_the_drain() -> None:
    checkpoints = CheckpointConfig(every_seconds=1000)
    stage = Stage(job_shape(tensor=1, replicas=1), limits(drain_timeout_seconds=20), 1, checkpoints)
    stage.ready(0)
    stage.found()
    stage.phases(RecoveryPhase.REBUILD, RecoveryPhase.RESHARD, RecoveryPhase.RESUME)
    stage.wait(20.0)
    # A new leader first sees this record eight seconds into the drain.
    (member,) = stage.placed
    record = 0, member.life, (member.device,), (member,), "node0:7"
    stage.handle(AgentRecord(*record, draining=True, drains_since=stage.now - 8.0))
    stage.starts_others(1)

    def last_saves() -> int:
        sent = (each.message for each in stage.outcomes if isinstance(each, Send))
        return sum(isinstance(each, SaveRequested) and each.last for each in sent)

    stage.wait(1.5)
    assert last_saves() == 0
    stage.wait(1.0)
    assert last_saves() == 1
