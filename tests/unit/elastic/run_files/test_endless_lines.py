"""A line without an end, as a failed file system leaves it, is reported and never read whole."""

import tracemalloc
from pathlib import Path

import pytest

from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.recovery import ResumedEntry
from everstep.elastic.run_files import lines, tail
from everstep.elastic.run_files.run_reader import RunReader

LIMIT = 1 << 20
FIRST = ResumedEntry(at=1.0, generation=1, step=0)
SECOND = ResumedEntry(at=2.0, generation=2, step=5)


@pytest.fixture
def journal(tmp_path, monkeypatch):
    """An entry, followed by far more zeros than the test may hold in memory."""
    for module in lines, tail:
        monkeypatch.setattr(module, "MAX_LINE_BYTES", LIMIT)
    path = tmp_path / "journal.jsonl"
    with path.open("wb") as file:
        file.write(encode_entry(FIRST))
        file.truncate(40 * LIMIT)
    tracemalloc.start()
    yield path
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 10 * LIMIT


@pytest.mark.parametrize("later", [[], [SECOND]])
def test_readers_report_the_line_once_and_keep_the_others(journal, later, caplog):
    with journal.open("ab") as file:
        file.writelines(b"\n" + encode_entry(entry) for entry in later)
    expected = [FIRST, *later]
    damage = []

    numbered = dict(lines.read_lines(journal, JournalEntry, damage.append))
    assert numbered == dict(zip([1, 3], expected, strict=False))
    assert len(damage) == 1 and "line 2: This line is longer than 1 MiB" in str(damage[0])
    assert list(lines.read_backward(journal, JournalEntry)) == expected[::-1]
    assert list(RunReader(journal.parent).read()) == expected
    (warning,) = caplog.messages
    assert warning.startswith(f"{journal}, byte {len(encode_entry(FIRST))}: This line is longer")


def test_the_next_append_removes_the_line_and_followers_continue(journal):
    follower = tail.Tail(journal, 0, JournalEntry, lambda entry: entry == FIRST)
    assert follower.read() == [FIRST]
    lines.LineFile(journal).append(encode_entry(SECOND))
    assert journal.read_bytes() == encode_entry(FIRST) + encode_entry(SECOND)
    assert follower.read() == [SECOND]


def test_a_line_just_below_the_limit_is_read(journal):
    journal.write_text(f'{{}}\n{{"a": 1{" " * (LIMIT - 10)}}}\n')
    assert dict(lines.read_lines(journal, dict)) == {1: {}, 2: {"a": 1}}
    assert list(lines.read_backward(journal, dict)) == [{"a": 1}, {}]
    assert tail.Tail(journal).read() == [{}, {"a": 1}]


@pytest.mark.usefixtures("journal")
def test_reading_ends_even_if_the_file_does_not():
    assert not list(lines.read_lines(Path("/dev/zero"), dict, lambda _: None))
    assert not tail.Tail(Path("/dev/zero")).read()
