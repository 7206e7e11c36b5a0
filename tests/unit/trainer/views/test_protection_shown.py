"""The level of protection follows the journal, in the job's output and in its status."""

import msgspec
import pytest
from rich.console import Console

from everstep.elastic.protocol.journal.checkpoints import NoSnapshotsEntry
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry
from everstep.elastic.protocol.journal.recovery import GuestsRefusedEntry, RecoveryCheckedEntry
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.status import job_status
from everstep.trainer.views.event_text import describe
from everstep.trainer.views.status import render

START = StartEntry(loop="megatron", obstacles={})


def status_after(*entries):
    stats = JobStats()
    for entry in entries:
        stats.add(entry)
    return job_status(stats, 1.0)


def text_of(status, **options):
    console = Console(width=500, record=True)
    console.print(render(status, **options))
    return console.export_text()


def checked(kind, outcome):
    return RecoveryCheckedEntry(generation=2, kind=kind, outcome=outcome, reason="the loss differs")


def test_each_finding_changes_the_level_until_the_next_start():
    history = [
        (START, "reduced_tp"),
        (GuestsRefusedEntry(generation=1, member=None, reason="no memory"), "fewer_replicas"),
        (checked("fewer_replicas", "mismatch"), "snapshots"),
        (checked("fewer_replicas", "old_result_suspect"), "fewer_replicas"),
        (NoSnapshotsEntry(generation=3, reason="no memory", saves=True), "restarts"),
        (RestartEntry(loop="megatron", obstacles={}), "reduced_tp"),
    ]
    for length, (_, level) in enumerate(history, 1):
        assert status_after(*(entry for entry, _ in history[:length])).protection.level == level


def test_the_start_and_the_json_status_name_the_level_the_reason_and_the_remedy():
    start = StartEntry(loop="megatron", obstacles={"hooks": "it has its own loop; call pretrain"})
    assert describe(start).endswith("because it has its own loop. To raise it, call pretrain.")
    assert msgspec.to_builtins(status_after(start))["protection"] == {
        "level": "restarts",
        "why_not_higher": "it has its own loop",
        "remedy": "call pretrain",
    }


def test_a_failed_check_is_a_warning_and_shows_in_the_status():
    failed = checked("reduced_tp", "mismatch")
    assert describe(failed).startswith("WARNING: The recovery at reduced TP failed")
    status = status_after(START, failed, checked("fewer_replicas", "verified"))
    assert "The recovery at reduced TP failed its check" in text_of(status)
    assert "on fewer replicas" not in text_of(status)
    assert "on fewer replicas is verified" in text_of(status, verbose=True)
    assert "megatron.protection=trusted" in text_of(status, verbose=True)


@pytest.mark.parametrize("outcome", ["not_verified", "postponed"])
def test_a_check_that_proved_nothing_has_the_outputs_words_and_only_with_verbose(outcome):
    entry = checked("in_place", outcome)
    words = "The recovery in place is not verified"
    assert describe(entry).startswith(words)
    assert words in text_of(status_after(START, entry), verbose=True)
    assert "verified" not in text_of(status_after(START, entry))


def test_an_older_journal_has_no_level():
    assert status_after(StartEntry(loop="megatron")).protection is None
