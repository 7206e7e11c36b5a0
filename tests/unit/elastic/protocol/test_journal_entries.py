"""Journal entries keep the JSON that released versions wrote."""

import json
from pathlib import Path

import pytest

from everstep.elastic.protocol.journal.encoding import (
    EVENTS,
    encode_entry,
    entry_from_json,
    entry_to_json,
)
from everstep.elastic.protocol.journal.entry import JournalEntry, UnknownEntry
from everstep.elastic.protocol.journal.job import StartEntry
from everstep.elastic.protocol.journal.recovery import RunningEntry
from everstep.elastic.protocol.journal.training import RunsComparedEntry
from everstep.elastic.run_files.lines import DamagedFile, parse, read_journal
from everstep.elastic.run_files.tail import Tail

TESTS = Path(__file__).parents[3]
STORED = sorted(TESTS.rglob("journal.jsonl"))


def test_there_are_stored_journals():
    assert len(STORED) >= 7


@pytest.mark.parametrize("path", STORED, ids=lambda path: str(path.parent.relative_to(TESTS)))
def test_every_stored_line_is_encoded_as_it_was_written(path):
    entries = list(read_journal(path.parent))
    assert list(map(encode_entry, entries)) == path.read_bytes().splitlines(keepends=True)
    assert Tail(path, kind=JournalEntry).read() == entries


def test_the_entries_of_the_first_release_are_read():
    failure = {
        "at": 2.0, "event": "failure", "id": "node0/1#1", "kind": "process_exit",
        "severity": "transient", "device": "node0/1", "member": "node0/1#1", "evidence": "killed",
        "detected_at": 1.5, "fault": None, "fault_at": None, "fault_phase": None,
        "phase": "running", "at_step": 3, "placed": True, "generation": 1,
    }  # fmt: skip
    assert entry_to_json(entry_from_json(failure)) == failure
    start = {"at": 1.0, "event": "start", "job": "demo", "workers": 8}
    assert entry_from_json(start) == StartEntry(at=1.0, job="demo", format=1, workers=8)


def test_unknown_events_and_fields_do_not_hide_their_neighbors(tmp_path):
    lines = [
        {"at": 1.0, "event": "running", "generation": 1, "color": "blue"},
        {"at": 2.0, "event": "something_new", "generation": "any"},
        {"at": 3.0, "event": "running", "generation": "damaged"},
        {"at": 4.0, "event": "running", "generation": 2},
    ]
    path = tmp_path / "journal.jsonl"
    path.write_text("".join(json.dumps(line) + "\n" for line in lines) + '{"at": 5.0, "ev')
    expected = [
        RunningEntry(at=1.0, generation=1),
        UnknownEntry(at=2.0, name="something_new"),
        RunningEntry(at=4.0, generation=2),
    ]
    assert list(read_journal(tmp_path)) == Tail(path, kind=JournalEntry).read() == expected


@pytest.mark.parametrize(
    "line", [b'{"at": 1.0, "event": "running"}', b'{"at": 1.0}', b'{"event": []}', b"[]", b"\xff"]
)
def test_a_damaged_line_is_named(line):
    with pytest.raises(DamagedFile, match=r"^line 7: "):
        parse(line, JournalEntry, "line 7")


def test_a_difference_that_is_not_finite_can_be_read():
    line = encode_entry(RunsComparedEntry(step=3, difference=float("inf")))
    assert parse(line, JournalEntry, "") == RunsComparedEntry(step=3, difference=None)


@pytest.mark.parametrize("kind", EVENTS.values())
def test_entries_are_identified_by_their_own_fields(kind):
    assert set(kind.identified_by) <= set(kind.__struct_fields__)
