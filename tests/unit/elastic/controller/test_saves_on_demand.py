"""Requests for a checkpoint that meet a new start. The transcripts `save_on_demand_*` have more."""

from megatron_stage import MegatronStage, shape_of

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.requests import SaveAcceptedEntry, SaveServedEntry
from everstep.elastic.protocol.messages import CheckpointRequested, OwnFilesObserved, SaveRequested
from everstep.elastic.protocol.own_files import OwnFiles


def test_the_next_start_of_a_killed_job_serves_only_the_open_requests():
    entries = [SaveAcceptedEntry(request=it, generation=0, step=40) for it in ("old", "open")]
    served = SaveServedEntry(request="old", step=42, moved_to="")
    shape = shape_of().with_megatron(saved=CheckpointId(9, 1), first_step=10)
    stage = MegatronStage(shape, journaled=Journaled([*entries, served]))
    stage.wait(1)
    assert [order.is_on_demand for order in stage.sent(SaveRequested)] == [True]
    stage.commit(11)
    stage.finalize(11)
    assert [(it["request"], it["step"]) for it in stage.entries("save_served")] == [("open", 11)]


def test_the_checkpoint_that_a_starting_job_loads_is_no_answer():
    shape = shape_of().with_megatron(saved=CheckpointId(9, 0), first_step=10)
    stage = MegatronStage(shape, runs=False, late=[0])
    stage.handle(CheckpointRequested("early"))
    assert stage.controller.plan is None
    stage.record(0)
    stage.run()
    stage.wait(1)
    assert not stage.entries("save_served")
    assert [order.after for order in stage.sent(SaveRequested)] == [9]


def test_ranks_that_would_decline_get_no_order_and_their_next_save_answers():
    stage = MegatronStage(shape_of().with_megatron(saved=CheckpointId(9, 0), first_step=10))
    own = OwnFiles(files=("ema.pt",), why_no_snapshots="it was saved", lacks_in_extra_saves=True)
    first = stage.ranks[0]
    stage.report(first.device.node, OwnFilesObserved(stage.plan.generation, first, 10, own))
    stage.handle(CheckpointRequested("patient"))
    stage.wait(1)
    assert not stage.sent(SaveRequested)
    stage.commit(14)
    stage.finalize(14)
    assert [entry["step"] for entry in stage.entries("save_served")] == [14]
