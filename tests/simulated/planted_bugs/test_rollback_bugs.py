"""Planted bugs in reruns, skips and rollbacks: each is found, by the invariant that it breaks."""

from spike_world import SpikeWorld
from violations import first_violation

from everstep.elastic.controller.results.rollbacks import Rollbacks
from everstep.elastic.worker import restarts


def test_a_rerun_that_fails_the_recovery_in_place_is_found(monkeypatch):
    monkeypatch.setattr(restarts, "_is_expected", lambda *_: False)
    assert "a rerun counts as a failed attempt" in first_violation(world=SpikeWorld)[0]


def test_a_rollback_that_keeps_the_abandoned_steps_is_found(monkeypatch):
    monkeypatch.setattr(Rollbacks, "rule_out", lambda *_: None)
    assert "loaded" in first_violation(world=SpikeWorld)[0]
