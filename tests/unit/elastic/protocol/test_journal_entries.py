"""Journal entries keep the JSON that released versions wrote."""

import json
from pathlib import Path

import pytest

from everstep.elastic.protocol.journal.earlier_releases import RetiredEntry
from everstep.elastic.protocol.journal.encoding import (
    EVENTS,
    encode_entry,
    entry_from_json,
)
from everstep.elastic.protocol.journal.entry import JournalEntry, UnknownEntry
from everstep.elastic.protocol.journal.job import DamagedFileEntry, StartEntry
from everstep.elastic.protocol.journal.recovery import RunningEntry
from everstep.elastic.protocol.journal.training import GpusBlamedEntry
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.lines import DamagedFile, parse, read_journal
from everstep.elastic.run_files.tail import Tail

TESTS = Path(__file__).parents[3]
STORED = sorted(TESTS.rglob("journal.jsonl"))
RETIRED_FIELDS = {
    "start": {"settings"},
    "restart": {"stages"},
    "plan": {"holders", "teams", "team_slots"},
    "checkpoint": {"stall_seconds"},
    "calibrated": {"throughput"},
}


def has_values_of(entry, line):
    """Whether an entry has all values of a line, except those that only the frozen loop wrote."""
    if isinstance(entry, RetiredEntry):
        return (entry.name, entry.at) == (line["event"], line["at"])
    read = json.loads(encode_entry(entry))
    lost = {name for name, value in line.items() if read.get(name, ...) != value}
    return lost <= RETIRED_FIELDS.get(line["event"], set())


def test_there_are_stored_journals():
    assert len(STORED) >= 7


@pytest.mark.parametrize("path", STORED, ids=lambda path: str(path.parent.relative_to(TESTS)))
def test_every_stored_line_is_read_with_its_values(path):
    entries = list(read_journal(path.parent))
    for entry, line in zip(entries, map(json.loads, path.read_text().splitlines()), strict=True):
        assert has_values_of(entry, line)
    assert Tail(path, kind=JournalEntry).read() == entries


FAILURE = {
    "event": "failure", "id": "node0/1#1", "kind": "process_exit", "severity": "transient",
    "device": "node0/1", "member": "node0/1#1", "evidence": "killed", "detected_at": 1.5,
    "fault": None, "fault_at": None, "fault_phase": None, "phase": "running", "at_step": 3,
    "placed": True, "generation": 1,
}  # fmt: skip
PLAN = {
    "event": "plan", "generation": 2, "action": "REDUCE_TP", "reason": "a GPU failed",
    "resume_step": 3, "applies_vote": False, "redone": True, "kept_samples": 2,
    "redone_samples": 6, "lost_steps": 0, "degrees": [[1], [2]], "batch_split": [3, 5],
    "kept_replicas": [1], "moves": 4, "moved_elements": 512, "throughput": 0.75, "digest": "0f",
    "slots": {"replica 0 stage 0 slot 1": None},
    "alternatives": [{"action": "DROP_REPLICA", "throughput": 0.5, "why_not": "it is slower"}],
}  # fmt: skip
STARTED = {"format": 1, "workers": 8, "booted_at": 0.5}
SAVE = {"step": 9, "generation": 1, "tier": "shared"}
RELEASED_FORMS = {
    "0.1.0 failure": FAILURE,
    "0.1.0 plan": PLAN,
    "0.1.0 fault of a component": {
        "event": "fault_injected", "fault": 0, "component": "store", "step": 3, "fired_at": 1.5,
    },
    "0.2.0 failure of the program": FAILURE | {
        "scope": "workload", "device": None, "member": None, "signals": [], "same_as": [],
    },
    "0.2.0 start": {"event": "start", "job": "demo", **STARTED, "settings": {"train": {}}},
    "0.2.0 restart by a leader": {"event": "restart", **STARTED},
    "0.2.0 restart by the launcher": {
        "event": "restart", **STARTED, "committed_steps": 4, "checkpoint": None,
        "changed": {"train.steps": [4, 8]},
    },
    "0.2.0 checkpoint that another leader began": {"event": "checkpoint", **SAVE, "bytes": 64},
    "0.2.0 checkpoint that no worker began": {
        "event": "checkpoint_given_up", **SAVE, "step": None, "failures": 1, "reason": "late",
    },
    "0.2.0 checkpoint that the leader refused": {
        "event": "checkpoint_refused", **SAVE, "reason": "damaged",
    },
    "0.2.0 difference that is not finite": {
        "event": "runs_compared", "step": 3, "difference": None,
    },
    "0.3.0 slow callback": {
        "event": "user_code_slow", "step": 3, "activity": "running_callback", "began_at": 1.0,
        "limit_seconds": 600.0, "reason": "slow",
    },
    "0.3.0 plan": PLAN | {"first_sample": None, "teams": [3], "team_slots": 4},
    "0.3.0 calibration": {
        "event": "calibrated", "generation": 2, "paces": {"TP1": 1.1}, "throughput": 0.7,
    },
}  # fmt: skip
"""Lines of released versions that lack a field of their event, or have null in it."""


@pytest.mark.parametrize("fields", RELEASED_FORMS.values(), ids=RELEASED_FORMS)
def test_the_lines_of_released_versions_are_read_with_their_values(fields):
    line = {"at": 2.0, **fields}
    entry = parse(json.dumps(line).encode(), JournalEntry, "")
    assert has_values_of(entry, line)


def test_the_start_of_the_first_release_has_the_first_format():
    start = {"at": 1.0, "event": "start", "job": "demo", "workers": 8}
    assert entry_from_json(start) == StartEntry(at=1.0, job="demo", format=1, workers=8)


def test_a_gpu_that_release_0_9_has_blamed_alone_stays_blamed(tmp_path):
    error = {"at": 2.0, "event": "error_counted", "seen_at": 1.0, "share": 0.5, "is_exact": True}
    lines = [
        error | {"anomaly": "2.4.0", "gpus": ["a/0"], "has_repeated": False, "is_huge": True},
        error | {"anomaly": "5.6.0", "gpus": ["a/1"], "has_repeated": True, "is_huge": True},
        error | {"anomaly": "8.9.0", "gpus": ["a/2", "b/0"], "has_repeated": True, "is_huge": True},
    ]
    (tmp_path / "journal.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    blame = GpusBlamedEntry(at=2.0, anomaly="5.6.0", seen_at=1.0, gpus=("a/1",), is_on_trial=False)
    assert read_brief_journal(tmp_path)[:2] == ([blame], [])


def test_a_file_name_that_is_not_utf8_is_written():
    name = b"caf\xe9/gr\xc3\xb6\xc3\x9fe".decode(errors="surrogateescape")
    line = encode_entry(DamagedFileEntry(problem=name))
    assert parse(line, JournalEntry, "") == DamagedFileEntry(problem="caf?/größe")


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


@pytest.mark.parametrize("kind", EVENTS.values())
def test_entries_are_identified_by_their_own_fields(kind):
    assert set(kind.identified_by) <= set(kind.__struct_fields__)
