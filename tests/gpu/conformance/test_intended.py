"""The list of intended differences must neither excuse a fault nor outlive its reasons."""

import pytest

from tests.gpu.conformance.catalog import CANCELLED, HALF, IN_CHAOS, IN_CI, KILLED, SHRUNK
from tests.gpu.conformance.comparison import differences
from tests.gpu.conformance.intended import INTENDED
from tests.gpu.conformance.observations import UNLOADABLE
from tests.gpu.conformance.scenario import Start, scenario
from tests.gpu.sweep.catalog import JOBS

STATE, OTHER_STATE = {"weights": "a", "optimizer": "b"}, {"weights": "a", "optimizer": "c"}
FAULTS = {
    "a checkpoint is lost": ("checkpoint", "saved/iter_0000004", STATE, None),
    "a checkpoint has other moments": ("checkpoint", "saved/iter_0000004", STATE, OTHER_STATE),
    "a partial checkpoint is left": ("checkpoint", "saved/iter_0000005", None, UNLOADABLE),
    "the tracker is behind": ("tracker", "saved/latest_checkpointed_iteration.txt", "4", "2"),
    "more steps are repeated": ("first iteration", "", 5, 3),
    "training ends early": ("last iteration", "", 8, 6),
    "other samples are trained": ("samples", 3, {1, 2}, {1, 3}),
    "an evaluation is left out": ("evaluated samples", 4, {1, 2}, None),
    "a curve loses a point": ("curve", 3, [4.2], None),
    "a failure looks like success": ("exit code", 0, 1, 0),
    "a good job halts": ("exit code", 0, 0, 3),
    "cleanup code runs early": ("handler", "finally on rank 0", 1, 2),
    "a handler never runs": ("handler", "atexit on rank 0", 1, None),
    "a file appears": ("file", "DONE", None, b""),
    "a file vanishes": ("file", "saved/notes", b"", None),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_no_intended_difference_excuses_a_fault(fault):
    kind, name, theirs, ours = FAULTS[fault]
    for start in Start(), KILLED, SHRUNK, CANCELLED, HALF, Start(fails=True):
        (found,) = differences(
            scenario(start, ranks=2), [{(kind, name): theirs}], [{(kind, name): ours}]
        )
        assert not found.reasons, start


@pytest.mark.parametrize("line", ["iteration", "validation loss at iteration"])
def test_a_killed_launcher_excuses_no_line_of_the_next_start(line):
    starts = scenario(Start(at={5: "cut_power"}), Start())
    ours = {("first iteration", ""): 5}
    for iteration, is_excused in (4, True), (5, False):
        theirs = {**ours, ("log", f"{line} {iteration}"): "1.0"}
        (found,) = differences(starts, [{}, theirs], [{}, ours])
        assert bool(found.reasons) == is_excused


def test_some_scenario_shows_each_intended_difference():
    shown = {name for each in (IN_CI | IN_CHAOS | JOBS).values() for name in each.intended.split()}
    assert shown == {each.__name__ for each in INTENDED}
