"""A worker with corrupted state receives the state again, whether or not it knows of the fault."""

import pytest
from stage import running

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import Anomaly, NodeProgress
from everstep.trainer.own_loop.planning.session import Session


@pytest.mark.parametrize("claimed", [None, Session(4)])
def test_the_next_plan_repairs_the_suspect(claimed: Session | None) -> None:
    stage = running()
    suspect = stage.placed[1]
    anomaly = Anomaly(
        generation=1,
        member=stage.placed[0],
        step=Session(4).step,
        number=0,
        kind=AnomalyKind.WEIGHTS,
        diagnosis=Diagnosis.TRANSIENT,
        remedy=Remedy.REPAIR,
        suspects=(suspect,),
        reason="a bit flipped",
        began_at=stage.now,
        at=stage.now,
    )
    stage.handle(NodeProgress(0, (anomaly,)))
    stage.answers({**dict.fromkeys(stage.placed, Session(4)), suspect: claimed})
    assert stage.plan.generation == 2
    assert [each for each in stage.placed if not stage.plan.survives(each)] == [suspect]
