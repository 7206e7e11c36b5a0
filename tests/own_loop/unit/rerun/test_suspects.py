"""Whom the shell of the rerun machine suspects where an earlier generation saw the wrong result."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest
import torch
from builders import job_shape
from clusters import start

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis
from everstep.elastic.protocol.plan import PendingRerun
from everstep.ntp.uneven.comm.partial_sums import PartialSums
from everstep.trainer.own_loop.rerun.results import StepResult
from everstep.trainer.own_loop.rerun.runtime import Reruns

NO_GROUPS = SimpleNamespace(world=SimpleNamespace(queues=False))
"""What was seen is in the plan, so that ranks need not ask each other."""


@pytest.mark.parametrize("suspected", [1, 4])
def test_a_result_that_heals_between_generations_is_told_from_the_plan(suspected: int) -> None:
    plan = start(job_shape(tensor=4, replicas=1)).plan
    suspects = tuple(member for _, member in plan.placement)[:suspected]
    pending_rerun = PendingRerun(3, AnomalyKind.NAN, suspects, has_moved=False)
    place, _ = plan.placement[0]
    sums = PartialSums()
    plan = msgspec.structs.replace(plan, pending_rerun=pending_rerun)
    reruns = Reruns(RerunConfig(), 1, 0.0, plan, place, NO_GROUPS, torch.device("cpu"), sums)
    reruns.begin(3, again=False)
    sums.gave(torch.ones(2))
    fine = StepResult((2.0,), 2.0, 1.0)
    ruling = reruns.judge(fine, None, in_a_row=0, local_results=(), is_whole=True)
    assert ruling.finding is not None
    assert ruling.finding.diagnosis is Diagnosis.TRANSIENT
    assert reruns.suspects(ruling.finding) == (suspects if suspected == 1 else ())
