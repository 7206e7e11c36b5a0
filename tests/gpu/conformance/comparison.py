"""Plays a scenario under both launchers, and fails on any difference that is not intended."""

import re
from dataclasses import dataclass

from tests.gpu.conformance import launchers
from tests.gpu.conformance.edits import TRACKER
from tests.gpu.conformance.intended import INTENDED
from tests.gpu.conformance.observations import UNLOADABLE, journal_of, output_of
from tests.gpu.conformance.scenario import FLAGS, Scenario


@dataclass(frozen=True)
class Difference:
    """One observation that differs after the start with this `number`, which counts from 1.

    "Theirs" is torchrun's, and None means that there is no such thing.
    """

    scenario: Scenario
    number: int
    kind: str
    name: object
    all_theirs: dict
    all_ours: dict
    saved_at_stops: dict
    """For each start that was cancelled or gave up, the iteration that everstep has saved."""

    @property
    def theirs(self):
        return self.all_theirs.get((self.kind, self.name))

    @property
    def ours(self):
        return self.all_ours.get((self.kind, self.name))

    @property
    def history(self):
        return self.scenario.history[: self.number]

    @property
    def start(self):
        return self.history[-1]

    @property
    def flags(self):
        return f"{FLAGS} {self.scenario.flags} {self.start.flags}"

    @property
    def is_loadable(self):
        return self.ours not in (None, UNLOADABLE)

    @property
    def is_later(self):
        return int(self.ours or 0) > int(self.theirs or 0)

    @property
    def reasons(self):
        return {each.__name__ for each in INTENDED if each(self)}

    def __str__(self):
        where = f"After start {self.number}, {self.kind} {self.name}"
        return f"{where}: {self.theirs} under torchrun, {self.ours} under everstep"


def differences(scenario, theirs, ours):
    saved_at_stops = {
        number: saved_iteration(seen)
        for number, (start, seen) in enumerate(zip(scenario.history, ours, strict=True), 1)
        if start.fails or start.is_stopped
    }
    return [
        Difference(scenario, number, *key, one, other, saved_at_stops)
        for number, (one, other) in enumerate(zip(theirs, ours, strict=True), 1)
        for key in one | other
        if one.get(key) != other.get(key)
    ]


def saved_iteration(seen):
    snapshots = re.findall(r"saved/everstep/snapshot-(\d+)", str([*seen]))
    return max([int(seen.get(("tracker", TRACKER), 0)), *(int(step) + 1 for step in snapshots)])


def check(scenario, folder):
    """Return what the user observes after each start under everstep."""
    theirs = launchers.play(scenario, launchers.torchrun, folder / "torchrun")
    _check_reference(scenario, theirs, folder / "torchrun")
    ours = launchers.play(scenario, launchers.everstep, folder / "everstep")
    found = differences(scenario, theirs, ours)
    unexplained = [str(each) for each in found if not each.reasons]
    assert not unexplained, "\n".join([*unexplained, f"{scenario} ran in {folder}."])

    if any(start.equivalent for start in scenario.history):
        assert scenario.intended in [each.__name__ for each in INTENDED]
    else:
        assert {*scenario.intended.split()} <= {name for each in found for name in each.reasons}
    output = output_of(folder / f"everstep/start-{len(scenario.history)}")
    assert re.search(scenario.says, output), output[-3000:]
    _check_protection(scenario, folder / "everstep")
    return ours


def _check_reference(scenario, seen, folder):
    """The history must have happened as it is written."""
    for number, start in enumerate(scenario.history, 1):
        start, record = start.equivalent or start, folder / f"start-{number}"
        has_failed = bool(seen[number - 1]["exit code", 0])
        assert start.is_cut_short or has_failed == start.fails, output_of(record)[-6000:]
        assert start.at or start.fails or "failed (exitcode" not in output_of(record)
        assert len([*record.glob("event-*")]) == len(start.at), output_of(record)[-6000:]
    # Any two checkpoints that this process cannot read would look equal.
    checkpoints = [state for (kind, _), state in seen[-1].items() if kind == "checkpoint"]
    are_unreadable = checkpoints and all(state == UNLOADABLE for state in checkpoints)
    assert not are_unreadable or scenario.history[-1].is_cut_short


def _check_protection(scenario, folder):
    """It would be easy to agree with torchrun by doing no more than it does."""
    entries = journal_of(folder / "job")
    assert scenario.is_misread or not any(each.get("unconfirmed") for each in entries)
    assert not any(each.get("is_everstep_bug") for each in entries)
    if scenario.snapshot_interval > 1:
        assert any(folder.glob("start-1/no-snapshot-*")), "Every iteration got a snapshot."
    if scenario.in_place:
        assert any(each.get("kept_ranks") for each in entries)
    if any(start.loses_a_gpu for start in scenario.history):
        assert not any(each["event"] == "waiting_for_devices" for each in entries)
    if scenario.snapshots and any("kill" in start.at.values() for start in scenario.history):
        assert any(each["event"] == "snapshot_cost" for each in entries), "It took no snapshots."
