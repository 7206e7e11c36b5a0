"""Planted bugs in the recovery in place: each is found, by the invariant that it breaks."""

import pytest
from in_place_world import InPlaceUpdateWorld, LosingWorld
from violations import assert_found, first_violation

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.policy import table
from everstep.elastic.controller.policy.evidence import FailureEvidence
from everstep.elastic.controller.recovery.in_place import InPlace
from everstep.elastic.worker import restarts
from everstep.elastic.worker.restarts import Restarts

BUGS = {
    "no deadline for leaving": ((HealthConfig, "leave_seconds", 1e9), "", "is blamed|is fenced"),
    "no deadline for the start": (
        (Restarts, "_begin_phase", lambda *_: None),
        "never starts",
        "stuck",
    ),
    "a crash ends the worker": ((Restarts, "is_failure", lambda *_: True), "crashes", "dies with"),
    "errors are passed on": ((restarts, "_error_in", lambda _: ""), "finds NaN", "is the job's"),
    "a hang blames its GPU": ((FailureEvidence, "is_in_place", False), "hangs", "is blamed"),
    "an attempt counts": ((FailureEvidence, "is_in_place", False), "disconnects", "toward a halt"),
    "attempts never end": ((table, "GROWTH", 1), "raises", "a third attempt"),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_missing_safeguard_is_found(monkeypatch, bug):
    patch, flaw, expected = BUGS[bug]

    def world_of(seed):
        world = LosingWorld(seed)
        world.kept_flaw, world.mishap_rate = flaw, 0.0 if flaw else 0.5
        return world

    monkeypatch.setattr(*patch)
    assert_found(monkeypatch, expected, world_of=world_of)


def test_a_process_that_is_kept_through_an_update_is_found(monkeypatch):
    adopt = Restarts._adopt

    def whatever_the_command(worker, plan, now):
        worker._command = plan.megatron.command
        return adopt(worker, plan, now)

    monkeypatch.setattr(Restarts, "_adopt", whatever_the_command)
    monkeypatch.setattr(InPlace, "_obstacle", lambda *_: "")
    assert "a second command" in first_violation(seeds=20, world=InPlaceUpdateWorld)[0]
