"""Planted bugs that make a job give up too soon. The jobs that must finish find each."""

import pytest
from patience_world import WORLDS
from violations import first_violation

from everstep.elastic.controller.policy import evidence, table
from everstep.elastic.controller.policy.history import History

BUGS = {
    "an I/O error is a bug": (evidence, "outage_in", lambda *_, **__: None),
    "outages are not waited out": (History, "awaits_end_of_outage", False),
    "--max-restarts is ignored": (History, "has_restarts_left", False),
    "no GPU is ever suspected": (table, "suspected_gpus", lambda _: []),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_job_that_gives_up_too_soon_is_found(monkeypatch, bug):
    monkeypatch.setattr(*BUGS[bug])
    assert "the job gives up" in first_violation(seeds=100, world=WORLDS[0])[0]
