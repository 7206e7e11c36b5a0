"""The thread that reads the run's files for the metrics."""

from queue import SimpleQueue
from threading import Event
from unittest.mock import Mock

from everstep.elastic.metrics import page


def test_the_feed_reads_on_after_an_error(tmp_path, monkeypatch):
    outcomes, has_added = [OSError("the storage is away"), ["an entry"]], Event()

    def read(_):
        outcome = outcomes.pop(0) if outcomes else []
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(page, "RETRY_SECONDS", 0.001)
    feed = page.JobFeed(tmp_path, Mock(unread=read, add=lambda _: has_added.set()))
    feed.start()
    assert has_added.wait(60)
    feed.finish()
    assert feed.has_read and feed.problem is None


def test_a_scrape_starts_a_read_and_outlives_its_stall(tmp_path, monkeypatch):
    reads = SimpleQueue()
    lines = SimpleQueue()

    def read(_):
        reads.put(None)
        return lines.get()

    monkeypatch.setattr(page, "READ_SECONDS", 1e6)
    feed = page.JobFeed(
        tmp_path, Mock(unread=read, collect=lambda _: ["counted"], hung_storage=list)
    )
    scrape = page.ProcessPage(float, bool, feed, leads=lambda: True).collect
    lines.put([])
    feed.start()
    reads.get(timeout=60)
    list(scrape())
    reads.get(timeout=60)
    assert "counted" in scrape()
    for _ in range(3):
        lines.put([])
    feed.finish()
