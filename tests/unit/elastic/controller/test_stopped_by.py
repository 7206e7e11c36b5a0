"""How a user has stopped a job reaches its ranks, its agents and its journal."""

import pytest
from megatron_stage import MegatronStage

from everstep.elastic.controller.base.events import Finish, Send
from everstep.elastic.protocol.journal.job import FinishEntry
from everstep.elastic.protocol.messages import SaveRequested, Stop, StopRequested
from everstep.elastic.protocol.messages.requests import ASKED, StoppedBy


@pytest.mark.parametrize("stopped_by", [*StoppedBy, None])
def test_the_end_says_who_asked_for_it_even_under_a_new_leader(stopped_by):
    stage = MegatronStage()
    stage.commit(4)
    stage.handle(StopRequested("enough", save=True, stopped_by=stopped_by))
    stage.succeed()
    stage.handle(StopRequested("at once"))
    seen = [it.message if isinstance(it, Send) else it for it in stage.effects]
    for kind in SaveRequested, Stop, Finish:
        assert {it.stopped_by for it in seen if isinstance(it, kind)} == {stopped_by}


def test_the_reason_counts_only_in_records_of_earlier_releases():
    assert FinishEntry(outcome="saved", reason=ASKED).is_by_user
    assert not FinishEntry(outcome="saved", reason=ASKED, stopped_by=None).is_by_user
    assert FinishEntry(outcome="saved", reason="", stopped_by="sigint").is_by_user
