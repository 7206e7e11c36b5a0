"""An old run is read no more than a young one, and the caches change no result."""

import asyncio
import io
import json
import math
import random
import re
import threading
from pathlib import Path
from statistics import fmean, median
from unittest.mock import AsyncMock

import pytest

from benchmarks import age
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.launch.processes import _read_end
from everstep.elastic.leader import background_writes
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.run_files import brief_journal, journal, lines, step_seconds
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.earlier_run import read_earlier
from everstep.elastic.run_files.ownership import RUN, remove
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.elastic.run_files.summary import summarize
from everstep.elastic.run_files.tail import Tail
from tests.histories import History

AGES = (15_000, 45_000)
"""Both are beyond the number of steps that the caches keep one by one."""


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    folders = [tmp_path_factory.mktemp("run") for _ in AGES]
    for run_dir, iterations in zip(folders, AGES, strict=True):
        age.write_run(run_dir, iterations)
    return folders


def bytes_read(operation, run_dir):
    def so_far():
        return int(re.search(r"rchar: (\d+)", Path("/proc/thread-self/io").read_text())[1])

    with age.restored(run_dir):
        before = so_far()
        operation(run_dir)
        return so_far() - before


def takeover_after_a_torn_line(run_dir):
    with (run_dir / STEPS).open("a") as steps:
        steps.write('{"step":')
    age.takeover(run_dir)


@pytest.mark.parametrize("operation", [*age.OPERATIONS, takeover_after_a_torn_line])
def test_bytes_read_do_not_grow_with_the_run(runs, operation):
    young, old = (bytes_read(operation, run_dir) for run_dir in runs)
    assert 0 < old < 1.1 * young


def test_only_the_end_of_the_journal_is_read(runs):
    assert bytes_read(read_brief_journal, runs[1]) < (runs[1] / JOURNAL).stat().st_size / 5


def test_polling_for_output_grows_neither_with_launches_nor_with_nodes(tmp_path):
    assert age.calls_per_poll(tmp_path / "old", 5, 10) == age.calls_per_poll(tmp_path, 1, 1) > 0


def remove_caches(run_dir):
    for path in list(run_dir.glob("*.cache")):
        path.unlink()


def test_metrics_go_on_from_their_cache(runs):
    def read():
        metrics = JobMetrics("1.0")
        for entry in metrics.unread(runs[0]):
            metrics.add(entry)
        return metrics.collect(0.0)

    with age.restored(runs[0]):
        cached = read()
        remove_caches(runs[0])
        assert cached == read()


@pytest.mark.parametrize(("operation", "steps"), [(age.start, 15_000), (age.rollback, 14_000)])
def test_the_summary_is_the_same_without_caches(runs, operation, steps):
    run_dir = runs[0]
    with age.restored(run_dir):
        operation(run_dir)
        age.end(run_dir)
        cached = json.loads((run_dir / "summary.json").read_text())
        assert CachedStats(run_dir).read(math.inf).reached + 1 == cached["committed_steps"] == steps
        remove_caches(run_dir)
        fresh = summarize(run_dir, "job", "completed")
    # Only a reader that has seen the discarded steps can tell them from the save that followed.
    ledgers = [summary.pop("ledger") for summary in (cached, fresh)]
    assert ledgers[0]["productive"] == pytest.approx(ledgers[1]["productive"])
    assert sum(ledgers[0].values()) == pytest.approx(sum(ledgers[1].values()))
    assert cached == fresh and len(fresh["failures"]) == 4


def test_a_journal_that_is_cached_at_any_point_reads_the_same(tmp_path, monkeypatch):
    monkeypatch.setattr(brief_journal, "WORTH_BYTES", 0)
    History(iterations=30, launches=3, save_interval=4, failure_interval=7).write(tmp_path)
    whole = (tmp_path / JOURNAL).read_bytes()
    expected = read_brief_journal(tmp_path)
    for line_break in re.finditer(b"\n", whole):
        for size in line_break.start() - 9, line_break.start(), line_break.end():
            (tmp_path / JOURNAL).write_bytes(whole[:size])
            read_brief_journal(tmp_path)
    assert read_brief_journal(tmp_path) == expected
    assert read_earlier(tmp_path).lives == {0: 3, 1: 3}
    remove(tmp_path, RUN)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("block_bytes", [1, 3, 100])
@pytest.mark.parametrize("text", [b"", b"\n", b"a\n\nlong line\rof text\nb\n", b"a\ntorn"])
def test_lines_are_read_backward_across_blocks(monkeypatch, block_bytes, text):
    monkeypatch.setattr(lines, "_BLOCK_BYTES", block_bytes)
    expected = [(found.start(), found[0]) for found in re.finditer(b".*\n|.+", text)]
    assert list(lines.lines_backward(io.BytesIO(text))) == expected[::-1]


@pytest.mark.parametrize("step", [29_999, 20_000, 7777, 1000])
def test_a_rollback_into_old_steps_removes_their_seconds(step):
    rng = random.Random(0)
    seconds = [1 + rng.expovariate(5) for _ in range(30_000)]
    kept = step_seconds.StepSeconds()
    kept.extend(0, seconds)
    assert kept.cut(step) == pytest.approx(sum(seconds[step:]), rel=1e-3)
    left = seconds[:step]
    assert kept.steadiness() == pytest.approx(median(left) / fmean(left), rel=0.01)


@pytest.mark.parametrize("error", [OSError("the disk is full"), KeyError("a bug"), None])
def test_a_summary_that_fails_or_hangs_leaves_the_outcome(tmp_path, monkeypatch, caplog, error):
    is_over = threading.Event()

    def fail(*args):
        if error is None:
            is_over.wait()
        raise error or TimeoutError

    async def conclude():
        recorder = journal.Recorder(tmp_path, "job", {}, lambda _: None)
        recorder.record(1.0, Finish("completed", "all is done"))
        writes = background_writes.BackgroundWrites(recorder, lambda: 1.0)
        return await writes.conclude(AsyncMock(return_value=math.inf))

    monkeypatch.setattr(journal, "summarize", fail)
    if error is None:
        monkeypatch.setattr(background_writes, "SUMMARY_SECONDS", 0)
    assert asyncio.run(conclude()) is None
    is_over.set()
    assert "summary.json was not written" in caplog.text
    assert _read_end(tmp_path, 0.0, None).outcome == "completed"
    assert read_earlier(tmp_path).completed


def test_a_reader_that_starts_during_an_outage_still_skips_the_history(tmp_path):
    path = tmp_path / STEPS
    path.mkdir()
    tail = Tail.from_end(path, dict)
    path.rmdir()
    path.write_text('{"step": 0}\n')
    assert tail.read() == []
    path.write_text('{"step": 0}\n{"step": 1}\n')
    assert tail.read() == [{"step": 1}]
