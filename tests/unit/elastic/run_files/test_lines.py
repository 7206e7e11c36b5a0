"""Lines are written completely whatever the disk does, and wait in bounded memory until then."""

from __future__ import annotations

import errno
import io
import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from everstep.elastic.run_files.lines import (
    DamagedFile,
    LineFile,
    lines_forward,
    open_file,
    read_journal,
    read_lines,
    replace_file,
)
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.tail import Tail
from everstep.elastic.run_files.writer import LineWriter, WaitingLine


class Disk:
    """Has room for so many bytes more, and may fail when a file is closed."""

    def __init__(self) -> None:
        self.room = 1 << 30
        self.fails_late = False

    def open(self, path: Path) -> io.RawIOBase:
        return _File(self, path)


class _File(io.FileIO):
    def __init__(self, disk: Disk, path: Path) -> None:
        open_file(path).close()
        super().__init__(path, "r+")
        self._disk = disk

    def write(self, content: Any) -> int:
        taken = super().write(content[: self._disk.room]) if self._disk.room else 0
        self._disk.room -= taken
        if not taken:
            raise OSError(errno.ENOSPC, "No space left on device")
        return taken

    def close(self) -> None:
        was_open = not self.closed
        super().close()
        if was_open and self._disk.fails_late:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")


def always() -> bool:
    return True


def numbers(path: Path) -> list[int]:
    """The numbers of all lines, as any program reads them."""
    content = path.read_text()
    assert content == "" or content.endswith("\n")
    return [json.loads(line)["number"] for line in content.splitlines()]


def line_of(number: int) -> bytes:
    return json.dumps({"number": number}).encode() + b"\n"


@given(
    st.lists(
        st.tuples(st.integers(0, 40), st.booleans(), st.sampled_from(["", "dies", "removed"])),
        max_size=12,
    )
)
def test_whatever_fails_every_line_is_there_once_and_in_order(
    tmp_path_factory: pytest.TempPathFactory, troubles: list[tuple[int, bool, str]]
) -> None:
    path = tmp_path_factory.mktemp("run") / "dir" / "lines.jsonl"
    disk, next_number, expected = Disk(), 0, list[int]()
    file = LineFile(path, disk.open)
    for room, fails_late, then in troubles:
        disk.room, disk.fails_late = room, fails_late
        try:
            file.append(line_of(next_number))
        except OSError:
            pass
        else:
            expected.append(next_number)
            next_number += 1
        if then == "dies":
            # A successor goes on behind the last line that it can read.
            found = [each["number"] for _, each in read_lines(path, dict[str, Any])]
            assert found[: len(expected)] == expected
            expected, next_number = found, len(found)
            file = LineFile(path, disk.open)
        elif then == "removed" and path.parent.exists():
            shutil.rmtree(path.parent)
            expected = []
    disk.room, disk.fails_late = 1000, False
    file.append(line_of(next_number))
    assert numbers(path) == [*expected, next_number]


def test_a_write_that_fails_leaves_the_former_file(tmp_path: Path) -> None:
    disk, path = Disk(), tmp_path / "summary.json"
    replace_file(path, b"former", disk.open)
    disk.room = 3
    with pytest.raises(OSError, match="No space left"):
        replace_file(path, b"latter", disk.open)
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"former"]


def add(writer: LineWriter, file: LineFile, number: int, *, is_step: bool) -> None:
    writer.add(WaitingLine(file, line_of(number), number, is_step))


def test_lines_wait_in_order_and_are_not_forgotten_in_the_store(tmp_path: Path) -> None:
    disk, writer = Disk(), LineWriter()
    steps = LineFile(tmp_path / "steps.jsonl", disk.open)
    disk.room = 20
    for number in (3, 4, 5):
        add(writer, steps, number, is_step=True)
    with pytest.raises(OSError, match="No space left"):
        writer.write(always)
    assert len(writer) == 2 and writer.since == 3
    disk.room = 1000
    writer.write(always)
    assert numbers(tmp_path / "steps.jsonl") == [3, 4, 5]
    assert len(writer) == 0 and writer.since == 5


def test_the_oldest_steps_are_dropped_first_and_counted(tmp_path: Path) -> None:
    size = len(line_of(100))
    writer = LineWriter(most_bytes=20 * size)
    steps, journal = (LineFile(tmp_path / name) for name in ("steps.jsonl", "journal.jsonl"))
    for number in range(100, 140):
        add(writer, steps if number % 2 else journal, number, is_step=bool(number % 2))
        assert len(writer) <= 20
    writer.write(always)
    entries, kept = numbers(tmp_path / "journal.jsonl"), numbers(tmp_path / "steps.jsonl")
    dropped = writer.take_dropped()
    assert (dropped.steps, dropped.entries) == (20 - len(kept), 20 - len(entries))
    assert kept == list(range(141 - 2 * len(kept), 140, 2))
    assert entries[0] == 100 and dropped.steps > dropped.entries
    assert writer.take_dropped().steps == 0


def test_a_damaged_line_is_refused_by_name_unless_the_reader_goes_on(tmp_path: Path) -> None:
    path = tmp_path / "lines.jsonl"
    path.write_bytes(line_of(1) + b'{"number": \xff}\n\n[3]\n' + line_of(5) + b'{"number": 6')
    with pytest.raises(DamagedFile, match=r"lines\.jsonl, line 2: This is not JSON"):
        list(read_lines(path, dict[str, Any]))
    damage: list[str] = []
    found = list(read_lines(path, dict[str, Any], lambda each: damage.append(str(each))))
    assert found == [(1, {"number": 1}), (5, {"number": 5})]
    assert len(damage) == 2 and "line 4: Expected a JSON object, but found a list" in damage[1]


def test_the_rest_of_a_line_that_is_being_written_is_not_read_as_another(tmp_path):
    path = tmp_path / "steps.jsonl"
    path.write_bytes(b'{"step": 0}\n{"st')
    with path.open("rb") as reader, path.open("ab", buffering=0) as writer:
        lines = lines_forward(reader)
        assert [next(lines), next(lines)] == [b'{"step": 0}\n', b'{"st']
        writer.write(b'ep": 1}\n')
        assert not list(lines)


def test_a_journal_line_with_a_lone_surrogate_in_a_key_is_skipped(tmp_path: Path) -> None:
    lines = rb'{"event": "start", "\ud800": 1, "at": 1}', b'{"event": "start", "at": 2}', b""
    (tmp_path / "journal.jsonl").write_bytes(b"\n".join(lines))
    assert [entry.at for entry in read_journal(tmp_path)] == [2]


def test_a_setting_wider_than_64_bits_is_read(tmp_path: Path) -> None:
    start = {"event": "restart", "at": 1, "changed": {"seed": 2**70}}
    (tmp_path / "journal.jsonl").write_text(json.dumps(start) + "\n")
    (entry,) = RunReader(tmp_path).read()
    assert entry.changed == start["changed"]


def test_a_reader_that_follows_a_file_bears_damage_and_removal(tmp_path: Path) -> None:
    path = tmp_path / "lines.jsonl"
    tail = Tail(path)
    assert tail.read() == []
    path.write_bytes(line_of(1) + b"{\n" + line_of(2) + b'{"number"')
    assert [each["number"] for each in tail.read()] == [1, 2]
    path.write_bytes(line_of(3))
    assert [each["number"] for each in tail.read()] == [3]


def test_a_dropped_leaders_write_lands_after_the_lines_of_its_successor(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    with open_file(path) as dropped:
        dropped.seek(0, io.SEEK_END)
        LineFile(path).append(line_of(2))
        dropped.write(line_of(1))
    assert numbers(path) == [2, 1]


def test_a_late_retry_does_not_cut_off_the_lines_of_a_successor(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    disk = Disk()
    dropped = LineFile(path, disk.open)
    disk.room = 3
    with pytest.raises(OSError, match="No space"):
        dropped.append(line_of(1))
    LineFile(path).append(line_of(2))
    disk.room = 100
    dropped.append(line_of(1))
    assert numbers(path) == [2, 1]
