"""Node-local checkpoints on two nodes, in addition to checkpoints at the shared location."""

from __future__ import annotations

from builders import LIMITS, committed, job_shape
from journals import entry_of, fields_of, journaled
from stage import Stage

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.checkpoint.node_local import CheckpointSource
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Effect, Send
from everstep.elastic.controller.phases import Phase
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    Finalize,
    NodeProgress,
    RemoveOld,
    SaveRequested,
    SaveSkipped,
)

LOCAL = {"directory": "/disk", "every_steps": 1, "keep": 1}
SAVING = CheckpointConfig(every_steps=1000, local=LOCAL)
FIRST, SECOND = CheckpointId(2, 1), CheckpointId(4, 1)


def running(settings: CheckpointConfig = SAVING) -> Stage:
    """A job of two workers on each of two nodes, behind step 7."""
    stage = Stage(job_shape(steps=20), checkpoints=settings)
    stage.found()
    stage.start()
    assert {member.device.node for member in stage.placed} == {0, 1}
    for step in range(8):
        stage.steps(step)
    return stage


def save(stage: Stage, checkpoint: CheckpointId) -> None:
    """All have a checkpoint on their disks, and no older one."""
    stage.written(checkpoint, stage.placed, Tier.LOCAL)
    for node in (0, 1):
        stage.has_on_disk(node, checkpoint)


def forget(stage: Stage) -> None:
    """All replicas lose their second slot; the others hold step 7."""
    lost = [place.member for place in stage.plan.placement if place.coordinate.slot == 1]
    for member in lost:
        stage.failed(member)
    others = [member for member in stage.placed if member not in lost]
    stage.answers({member: committed(7) for member in others})


def sent(effects: list[Effect], kind: type) -> list[object]:
    messages = [effect.message for effect in effects if isinstance(effect, Send)]
    return [message for message in messages if isinstance(message, kind)]


def completed(effects: list[Effect]) -> list[tuple[int, int, str]]:
    """Step, bytes and tier of each checkpoint that the journal now calls complete."""
    notes = [fields_of(e) for e in effects if isinstance(e, CheckpointEntry)]
    return [(each["step"], each["bytes"], each["tier"]) for each in notes]


def test_it_is_complete_once_the_disks_of_all_nodes_have_their_part() -> None:
    stage = running()
    assert not stage.written(FIRST, stage.placed[1:], Tier.LOCAL)
    assert sent(stage.written(FIRST, stage.placed[:1], Tier.LOCAL), Finalize) == [
        Finalize(FIRST, 12, Tier.LOCAL)
    ]
    assert not completed(stage.has_on_disk(0, FIRST))
    effects = stage.has_on_disk(1, FIRST)
    assert completed(effects) == [(2, 100, "local")]
    assert sent(effects, RemoveOld) == [RemoveOld((FIRST,), FIRST)]
    assert not completed(stage.has_on_disk(1, FIRST))


def test_a_successor_completes_what_its_predecessor_did_not() -> None:
    stage = running()
    stage.written(FIRST, stage.placed, Tier.LOCAL)
    stage.has_on_disk(0, FIRST)
    stage.succeed()
    assert completed(stage.has_on_disk(1, FIRST)) == [(2, 100, "local")]
    stage.written(SECOND, stage.placed, Tier.LOCAL)
    for node in (0, 1):
        stage.has_on_disk(node, SECOND)
    assert CheckpointEntry(**SECOND._asdict(), tier="local", bytes=0) in stage.journaled
    assert not completed(stage.succeed())


def test_the_job_rolls_back_to_the_newest_of_either_tier_and_names_who_has_it() -> None:
    stage = running()
    save(stage, SECOND)
    stage.found(FIRST)
    forget(stage)
    assert (stage.plan.checkpoint, stage.plan.tier) == (SECOND, Tier.LOCAL)
    assert stage.plan.sources == tuple(
        CheckpointSource(f"node{n}:8", f"node{n}/{SECOND.folder}", (f"{n}-0", f"{n}-1"))
        for n in (0, 1)
    )
    stage = running()
    save(stage, FIRST)
    stage.found(SECOND)
    forget(stage)
    assert (stage.plan.checkpoint, stage.plan.tier) == (SECOND, Tier.SHARED)


def test_a_checkpoint_that_is_damaged_locally_is_read_from_the_location() -> None:
    stage = running()
    save(stage, SECOND)
    stage.found(FIRST, SECOND)
    for tier, checkpoint in ((Tier.LOCAL, SECOND), (Tier.SHARED, SECOND), (Tier.SHARED, FIRST)):
        if stage.plan.generation == 1:
            forget(stage)
        assert (stage.plan.checkpoint, stage.plan.tier) == (checkpoint, tier)
        problem = CheckpointRefused(
            stage.plan.generation, stage.placed[0], checkpoint, "it is damaged", tier
        )
        stage.handle(NodeProgress(0, (problem,)))
        stage.answers(dict.fromkeys(stage.placed))
    assert stage.controller.phase is Phase.HALTED


def test_a_disk_that_lost_its_part_leaves_the_others_without_use() -> None:
    stage = running()
    save(stage, SECOND)
    stage.found(FIRST)
    stage.has_on_disk(1)
    forget(stage)
    assert (stage.plan.checkpoint, stage.plan.tier) == (FIRST, Tier.SHARED)


def test_a_node_that_has_newer_steps_is_awaited_for_as_long_as_they_take() -> None:
    for returns in (True, False):
        stage = running()
        save(stage, SECOND)
        stage.found(CheckpointId(1, 1))
        # One worker goes on living, and the step before took some time.
        stage.node_lost(1)
        stage.failed(stage.member(0, 1))
        stage.answers({stage.member(0, 0): committed(7)})
        awaited = {"step": 4, "resume_step": 2, "seconds": 3.0}
        assert entry_of("disks_awaited", awaited) in stage.outcomes
        assert stage.plan.generation == 1
        if returns:
            stage.node_returns(1)
            stage.has_on_disk(1, SECOND)
        else:
            stage.wait(100)
        found = (stage.plan.checkpoint, stage.plan.resume_step)
        assert found == ((SECOND, 5) if returns else (CheckpointId(1, 1), 2))


def begun_again(*known: CheckpointId) -> Stage:
    """Another run, whose journal knows these checkpoints; the disks have both."""
    stage = Stage(job_shape(steps=20), checkpoints=SAVING)
    stage.journaled = journaled(("plan", 1), *(("checkpoint", *each, "local") for each in known))
    stage.succeed()
    stage.found()
    for node in (0, 1):
        stage.has_on_disk(node, FIRST, SECOND)
    stage.start()
    return stage


def test_another_run_goes_on_only_from_what_its_journal_knows() -> None:
    assert begun_again(FIRST, SECOND).plan.checkpoint == SECOND
    assert begun_again(FIRST).plan.checkpoint == FIRST
    # As if the directory of the run was deleted: what is left on the disks is of another history.
    fresh = begun_again()
    assert fresh.plan.checkpoint is None and fresh.plan.resume_step == 0
    assert fresh.plan.generation == 2


def test_a_job_that_lacks_a_worker_goes_on_from_the_disks_too() -> None:
    stage = Stage(job_shape(steps=20), checkpoints=SAVING)
    stage.journaled = journaled(("plan", 1), ("checkpoint", *FIRST, "local"))
    stage.succeed()
    stage.found()
    stage.failed(stage.member(1, 1))
    for node in (0, 1):
        stage.has_on_disk(node, FIRST)
    stage.wait(LIMITS.spawn_timeout_seconds)
    assert (stage.plan.checkpoint, stage.plan.tier, len(stage.placed)) == (FIRST, Tier.LOCAL, 3)


def test_each_tier_is_asked_for_at_its_own_interval() -> None:
    local = {"directory": "/disk", "every_seconds": 5}
    stage = running(CheckpointConfig(every_seconds=20, local=local))
    asked = []
    for _ in range(8):
        for request in sent(stage.wait(3.0), SaveRequested):
            assert isinstance(request, SaveRequested)
            asked.append(request.tier)
            checkpoint = CheckpointId(request.after + 1, 1)
            stage.steps(checkpoint.step)
            stage.written(checkpoint, stage.placed, request.tier)
            if request.tier is Tier.LOCAL:
                save(stage, checkpoint)
            else:
                stage.finalized(checkpoint)
    assert asked.count(Tier.SHARED) == 1 and asked.count(Tier.LOCAL) == 3


def test_without_a_directory_nothing_is_saved_there() -> None:
    stage = running(CheckpointConfig(every_steps=2))
    assert not sent(stage.wait(1e6), SaveRequested)
    assert CheckpointConfig(every_steps=2).steps_between_saves == {Tier.SHARED: 2}
    assert SAVING.steps_between_saves == {Tier.SHARED: 1000, Tier.LOCAL: 1}


def test_a_save_that_had_to_wait_for_one_of_the_other_tier_follows_at_once() -> None:
    stage = running(CheckpointConfig(every_steps=10, local=LOCAL, alarm_after=1))
    stage.steps(8)
    stage.steps(9)
    skipped = SaveSkipped(CheckpointId(9, 1), stage.placed[0], 2)
    assert not stage.handle(NodeProgress(0, (skipped,)))
    (request,) = sent(stage.wait(0.3), SaveRequested)
    assert isinstance(request, SaveRequested)
    assert (request.tier, request.after) == (Tier.SHARED, 9)


def test_a_save_that_was_asked_for_the_location_is_written_to_the_disks_too() -> None:
    stage = running(CheckpointConfig(every_seconds=20, local=LOCAL | {"every_steps": 4}))
    save(stage, CheckpointId(3, 1))
    save(stage, CheckpointId(7, 1))
    stage.wait(0)
    assert sent(stage.wait(20), SaveRequested)
    for step in range(8, 12):
        stage.steps(step)
    # Nobody has reported of that save yet, and it keeps the writers busy.
    skipped = SaveSkipped(CheckpointId(11, 1), stage.placed[0], 2, Tier.LOCAL)
    assert not stage.handle(NodeProgress(0, (skipped,)))
