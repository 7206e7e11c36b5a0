"""All workers wait for each other: all nodes of the newest plan report it, or nothing is done."""

from __future__ import annotations

import pytest
from builders import stall
from hypothesis import given, settings
from hypothesis import strategies as st
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.agent.progress import PendingProgress
from everstep.elastic.controller.base.events import Effect, Outage, Send
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.workers.adoption import Adoption
from everstep.elastic.controller.workers.stalls import Stalls
from everstep.elastic.protocol.messages import (
    DrainRequested,
    NodeAlive,
    PhaseDone,
    Quiesce,
    RecoveryPhase,
)
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

PROPERTY = settings(derandomize=True, deadline=None, max_examples=100)
MEMBERS = [Member(DeviceId(node, index), 1) for node in range(3) for index in range(2)]


reports = st.tuples(st.integers(0, 3), st.sampled_from([None, 1, 2, 2, 2, 3]), st.integers(0, 2))


@PROPERTY
@given(st.lists(reports, max_size=20), st.sets(st.sampled_from(MEMBERS)), st.integers(0, 10))
def test_the_last_reports_of_the_nodes_of_all_awaited_workers_decide(
    story: list[tuple[int, int | None, int]], awaited: set[Member], watched_from: int
) -> None:
    stalls = Stalls()
    nodes = {member.device.node for member in awaited}
    latest: dict[int, int | None] = {}
    now, since = 0, None
    for at, (node, generation, seconds) in enumerate(story):
        now += seconds
        if at == watched_from:
            stalls.watch(2)
        stalls.record_stall(node, None if generation is None else stall(node, generation))
        latest[node] = generation
        agreed = bool(nodes) and all(latest.get(each) == 2 for each in nodes)
        agreed = agreed and at >= watched_from
        since = (now if since is None else since) if agreed else None
        expected = since is not None and now >= since + 3
        assert (stalls.cause(awaited, now, grace_seconds=3) is not None) == expected


def test_the_cause_names_the_longest_wait() -> None:
    stalls = Stalls()
    stalls.watch(2)
    for node, seconds in ((0, 11.0), (1, 12.25), (2, 10.5)):
        assert stalls.cause(MEMBERS, now=5, grace_seconds=0) is None
        stalls.record_stall(node, stall(node, seconds=seconds))
    assert stalls.cause(MEMBERS, now=5, grace_seconds=0) == (
        "all workers wait for each other; "
        "node1/0 has waited in gradient_sync for 12 s, more than 10 s (floor)"
    )


# What an agent reports.


def test_a_stall_is_reported_at_once_when_it_begins_and_ends_and_with_all_else_while_it_lasts() -> (
    None
):
    pending = PendingProgress(3)
    assert not pending.record_stall(None) and pending.flush() is None
    assert pending.record_stall(stall()) and pending.record_stall(stall(seconds=11.5))
    report = pending.flush()
    assert report is not None and (report.node, report.stall) == (3, stall(seconds=11.5))
    assert not pending.record_stall(stall(seconds=12.0)) and pending.flush() is None
    pending.add_report(MEMBERS[0], PhaseDone(2, MEMBERS[0], RecoveryPhase.RESUME, 1.0))
    report = pending.flush()
    assert report is not None and report.stall == stall(seconds=12.0) and len(report.reports) == 1
    assert pending.record_stall(stall(generation=4))
    assert pending.record_stall(None)
    report = pending.flush()
    assert report is not None and report.stall is None and report.reports == ()
    assert pending.flush() is None


# What the controller does about it.


def announced(effects: list[Effect]) -> list[Quiesce]:
    sent = [effect.message for effect in effects if isinstance(effect, Send)]
    return [message for message in sent if isinstance(message, Quiesce)]


def broken(stage: MegatronStage) -> list[Quiesce]:
    """What is announced because everybody waits."""
    assert announced(stage.wait(0.1)) == [], "a report may be under way"
    return announced(stage.wait(stage.limits.corroboration_seconds))


@pytest.fixture(params=[False, True], ids=["one controller", "a successor for each event"])
def stage(request: pytest.FixtureRequest) -> MegatronStage:
    """Two nodes of two workers each run generation 1."""
    stage = MegatronStage(shape_of(replicas=2), successors=request.param)
    stage.commit(3)
    return stage


def stalled(stage: MegatronStage, node: int, generation: int, seconds: float = 11.0) -> None:
    stage.report(node, stall=stall(node, generation, seconds))


def recover_from_a_kill(stage: MegatronStage) -> None:
    stage.replace(stage.kill(DeviceId(1, 1), starting=True))
    stage.answer()
    stage.run()


def test_all_nodes_must_be_stalled(stage: MegatronStage) -> None:
    stalled(stage, 0, 1)
    assert stage.wait(60) == []
    stalled(stage, 1, 1)
    [quiesce] = broken(stage)
    assert (quiesce.generation, quiesce.urgent, quiesce.lost) == (2, True, ())
    assert quiesce.ask_agents and quiesce.abort_all


def test_a_node_that_goes_on_is_not_stalled_any_more(stage: MegatronStage) -> None:
    stalled(stage, 0, 1)
    stage.report(0)
    stalled(stage, 1, 1)
    assert broken(stage) == []


def test_stalls_of_an_earlier_generation_do_not_count(stage: MegatronStage) -> None:
    stalled(stage, 0, 1)
    recover_from_a_kill(stage)
    stalled(stage, 1, 1)
    stalled(stage, 0, 1)
    assert broken(stage) == []
    stalled(stage, 1, 2)
    assert broken(stage) == []
    stalled(stage, 0, 2)
    assert [each.generation for each in broken(stage)] == [3]


def test_a_report_of_progress_may_arrive_late(stage: MegatronStage) -> None:
    stalled(stage, 0, 1)
    stalled(stage, 1, 1)
    stage.wait(0.1)
    stage.report(0)
    stage.wait(60)
    assert broken(stage) == []
    assert stage.controller.generation == 1


def test_a_stall_is_not_broken_for_the_time_of_a_store_outage(stage: MegatronStage) -> None:
    stalled(stage, 0, 1)
    stalled(stage, 1, 1)
    stage.wait(0.1)
    stage.now += 30
    stage.handle(Outage(30.0))
    assert announced(stage.wait(0.1)) == []
    stage.report(1)
    assert broken(stage) == []


def test_a_stall_is_broken_once(stage: MegatronStage) -> None:
    """Agents may repeat it until their workers have stopped."""
    for node in (0, 1):
        stalled(stage, node, 1)
    assert broken(stage)
    for node in (0, 1):
        stalled(stage, node, 1, 12.0)
    stage.handle(NodeAlive(stage.controller.generation, 0))
    stage.handle(NodeAlive(stage.controller.generation, 1))
    assert broken(stage) == []
    assert stage.controller.generation == 2


def test_a_stall_while_others_are_asked_to_finish_their_step_is_broken_too(
    stage: MegatronStage,
) -> None:
    """Those who have stopped are not waited for; the others wait for each other."""
    stage.handle(DrainRequested(1, "repairs"))
    stage.wait()
    assert stage.controller.phase is Phase.QUIESCING
    stage.answer(1)
    assert broken(stage) == []
    stalled(stage, 0, 1)
    [quiesce] = broken(stage)
    assert (quiesce.generation, quiesce.urgent, quiesce.abort_all) == (3, True, True)


def test_a_node_without_a_placed_worker_is_not_asked(stage: MegatronStage) -> None:
    stage.lose_node(1)
    stage.answer()
    stage.run()
    stalled(stage, 0, 2)
    assert [each.generation for each in broken(stage)] == [3]


def test_a_failure_on_the_way_out_of_a_stall_forgets_nothing_of_it(stage: MegatronStage) -> None:
    for node in (0, 1):
        stalled(stage, node, 1, 11.0)
    assert broken(stage)
    stage.kill(DeviceId(0, 0))
    quiesce = stage.sent(Quiesce)[-1]
    assert quiesce.generation == 3
    assert quiesce.abort_all and quiesce.ask_agents
    for node in (0, 1):
        stage.handle(NodeAlive(stage.controller.generation, node))
    assert broken(stage) == []
    assert stage.controller.generation == 3, "the stall is broken already"


def test_workers_that_have_not_finished_a_part_of_adoption_are_awaited() -> None:
    adoption = Adoption(MEMBERS)
    for part in RecoveryPhase:
        unfinished = list(MEMBERS)
        for member in MEMBERS:
            assert set(adoption.awaited) == set(unfinished), part
            finished = adoption.record_phase(PhaseDone(2, member, part, 1.0))
            assert finished == ([(part, 1.0)] if member == MEMBERS[-1] else []), part
            unfinished.remove(member)
        assert adoption.record_phase(PhaseDone(2, MEMBERS[0], part, 2.0)) == [], "repeated"
    assert not adoption.awaited
