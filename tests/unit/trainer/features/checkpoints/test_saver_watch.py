"""When a saver counts as hung."""

import math
import os

import pytest

from everstep.elastic.linux.storage_waits import FileWait
from everstep.trainer.features.checkpoints.checkpointing import saver_watch
from everstep.trainer.features.checkpoints.checkpointing.saver_watch import (
    Patience,
    SaverWatch,
    Signs,
)

DEFAULTS = Patience(1800.0, 10.0, 600.0)
IDLE = Signs(((7, "0"),))


def found_after(signs_at, *, is_awaited, patience=DEFAULTS, times=range(1, 10_000)):
    watch = SaverWatch(0.0)
    for now in times:
        if watch.why_hung(lambda now=now: signs_at(now), patience, now, is_awaited=is_awaited):
            return now
    return None


@pytest.mark.parametrize(
    ("is_stopped", "is_awaited", "of_peers", "seconds"),
    [
        (False, False, 600.0, 1800),
        (True, False, 600.0, 1800),
        (False, True, math.inf, 1800),
        (False, True, 600.0, 540),
        (True, True, 600.0, 10),
    ],
)
def test_only_a_saver_that_blocks_training_has_a_shorter_limit(
    is_stopped, is_awaited, of_peers, seconds
):
    signs = IDLE._replace(is_stopped=is_stopped)
    patience = DEFAULTS._replace(of_peers=of_peers)
    assert found_after(lambda _: signs, is_awaited=is_awaited, patience=patience) == seconds + 1


def test_any_progress_begins_the_time_anew():
    assert not found_after(lambda now: Signs(((7, str(now // 500)),)), is_awaited=True)


def test_the_time_begins_only_once_storage_answers():
    found = found_after(lambda now: IDLE._replace(is_excused=now <= 5000), is_awaited=True)
    assert found == 5540


def test_a_suspension_of_the_whole_job_is_no_hang():
    assert not found_after(lambda _: IDLE, is_awaited=True, times=[1, 2, 3, 90_000, 90_001])


def test_a_wait_for_storage_and_hidden_counters_excuse_a_saver(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(saver_watch, "waits_below", lambda _: [FileWait(1, "/save/x.distcp", 0)])
        assert saver_watch.signs_of(os.getpid()).is_excused
    monkeypatch.setattr(saver_watch, "read_proc", lambda _: "")
    assert saver_watch.signs_of(os.getpid()).is_excused
