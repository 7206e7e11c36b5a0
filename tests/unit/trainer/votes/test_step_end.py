"""What the ranks do when a step ends, for each order and circumstance."""

import pytest

from everstep.elastic.snapshots.pace import AS_PLANNED, URGENT
from everstep.trainer.votes.step_end import EXIT, PAUSE, SAVE, Conditions, decide_step_end

USUAL = Conditions(
    agreed=frozenset(),
    is_last=False,
    can_save=True,
    has_begun_save=False,
    takes_snapshots=True,
    doubts_snapshots=False,
    may_repeat_step=True,
)
LAST = {"is_last": True}
SAVED = {"has_begun_save": True}
NO_CHECKPOINTS = {"can_save": False}
NO_SNAPSHOTS = {"takes_snapshots": False}
DOUBTS = {"doubts_snapshots": True}
SHRUNK = {"may_repeat_step": False}
FILES_TO_COME = {"has_begun_save": True, "awaits_own_files": True}
SOME_URGENT = {URGENT, AS_PLANNED}

# The flags of the vote, the conditions that are not as usual, and what the ranks do.
TABLE = {
    "no order": ({AS_PLANNED, "7"}, {}, "train"),
    "no order or snapshots": (set(), NO_SNAPSHOTS, "train"),
    "save": ({SAVE}, {}, "save, train"),
    "save, but the script has": ({SAVE}, SAVED, "train"),
    "save without --save": ({SAVE}, NO_CHECKPOINTS, "train"),
    "exit": ({EXIT}, {}, "save, exit"),
    "exit after the script's save": ({EXIT}, SAVED, "exit"),
    "exit without --save": ({EXIT}, NO_CHECKPOINTS, "exit"),
    "exit overrides pause": ({EXIT, PAUSE}, {}, "save, exit"),
    "pause": ({PAUSE}, {}, "pause"),
    "pause and save": ({PAUSE, SAVE}, {}, "save, pause"),
    "pause of a shrunk job": ({PAUSE}, SHRUNK, "commit, pause"),
    "pause without snapshots": ({PAUSE}, NO_SNAPSHOTS, "save, secure, commit, pause"),
    "pause with doubts": ({PAUSE}, DOUBTS, "save, secure, commit, pause"),
    "pause on the script's save": ({PAUSE}, DOUBTS | SAVED, "secure, commit, pause"),
    "last step": (set(), LAST, "finish"),
    "the last step is left to the script's final save": ({SAVE}, LAST, "finish"),
    "exit in the last step": ({EXIT}, LAST, "save, finish"),
    "pause in the last step": ({PAUSE}, LAST | NO_SNAPSHOTS, "finish"),
    "exit waits for the script's files": ({EXIT}, FILES_TO_COME, "train"),
    "pause waits for the script's files": ({PAUSE}, FILES_TO_COME, "train"),
    "save waits for no files": ({SAVE, EXIT}, {"awaits_own_files": True}, "save, train"),
    "SIGTERM has reached all": ({EXIT, URGENT}, {}, "save, exit"),
    "SIGTERM has reached some": ({EXIT, SAVE, PAUSE, *SOME_URGENT}, {}, "train"),
    "late SIGTERM without snapshots": ({EXIT, *SOME_URGENT}, NO_SNAPSHOTS, "save, exit"),
    "late SIGTERM in the last step": ({EXIT, *SOME_URGENT}, LAST, "save, finish"),
    "urgency alone delays no pause": ({PAUSE, *SOME_URGENT}, {}, "pause"),
}


def decide(agreed, unusual):
    return decide_step_end(USUAL._replace(agreed=frozenset(agreed), **unusual))


@pytest.mark.parametrize(("agreed", "unusual", "expected"), TABLE.values(), ids=TABLE)
def test_what_follows_a_step(agreed, unusual, expected):
    end = decide(agreed, unusual)
    actions = {"save": end.saves, "secure": end.secures_save, "commit": end.commits_snapshot}
    taken = [action for action, is_taken in actions.items() if is_taken]
    assert ", ".join([*taken, end.then.name.lower()]) == expected


@pytest.mark.parametrize(
    ("agreed", "unusual", "told_to_stop", "judges_own_files"),
    [
        (set(), {}, False, False),
        ({SAVE}, {}, False, False),
        ({EXIT}, {}, True, False),
        ({PAUSE}, {}, True, True),
        ({PAUSE, EXIT}, {}, True, True),
        (set(), LAST, False, True),
        ({EXIT}, LAST, True, True),
        ({PAUSE}, FILES_TO_COME, False, False),
        ({EXIT, *SOME_URGENT}, {}, False, False),
    ],
)
def test_when_the_watch_of_a_save_ends(agreed, unusual, told_to_stop, judges_own_files):
    end = decide(agreed, unusual)
    assert (end.told_to_stop, end.judges_own_files) == (told_to_stop, judges_own_files)
