"""Using files on shared storage without opening them each time, or waiting for them."""

import subprocess
import sys
from threading import Event
from unittest.mock import Mock

from everstep.elastic.linux.threads import OptionalCalls
from everstep.elastic.protocol.journal.notices import TrainedNotice
from everstep.elastic.run_files import polling
from everstep.elastic.run_files.lines import LineFile, open_file
from everstep.elastic.run_files.ownership import is_ours
from everstep.elastic.run_files.trained import TrainedFile


def test_files_are_read_after_a_change_and_when_a_cache_may_hide_one(tmp_path, monkeypatch):
    clock = Mock(return_value=0)
    monkeypatch.setattr(polling, "time", Mock(monotonic=clock))
    changes = polling.Changes([tmp_path / "requests"], 10)

    def looks():
        return [changes.are_likely() for _ in range(3)]

    assert looks() == [True, False, False]
    (tmp_path / "requests").mkdir()
    assert looks() == [True, True, False]
    clock.return_value = 10
    assert looks() == [True, False, False]


def test_a_kept_file_is_reopened_only_once_it_is_deleted(tmp_path):
    path = tmp_path / "steps.jsonl"
    opener = Mock(wraps=open_file)
    lines = LineFile(path, polling.KeptOpen(opener).open)
    for line in b"1\n", b"2\n", b"3\n":
        lines.append(line)
    lines.cut_before(b"2\n".__le__)
    lines.append(b"4\n")
    assert (path.read_text(), opener.call_count) == ("1\n4\n", 1)
    path.unlink()
    lines.append(b"5\n")
    assert path.read_text() == "5\n"


def test_the_newest_step_is_rewritten_in_place_until_a_script_takes_its_file(tmp_path):
    def notice(loss):
        return TrainedNotice(generation=1, step=1, loss=loss, grad_norm=1.0, learning_rate=0.1)

    opener = Mock(wraps=open_file)
    writer = TrainedFile(tmp_path)
    for loss in 1.25, 1.0625, 1.0, 1.5:
        writer.write(notice(loss), opener)
        assert TrainedFile(tmp_path).read() == [notice(loss)]
        assert is_ours(tmp_path, "trained.json")
    assert opener.call_count == 1
    (tmp_path / "trained.json").write_text("the script's")
    writer.write(notice(2.0), opener)
    assert (tmp_path / "trained.json").read_text() == "the script's"


def test_optional_calls_are_skipped_while_one_hangs():
    assert OptionalCalls(60).run(abs, -1) == 1
    calls = OptionalCalls(0.01)
    is_back = Event()
    later = Mock()
    assert calls.run(is_back.wait) is None
    assert calls.run(later) is None and not later.called
    is_back.set()


TROUBLED_LOOP = """
import asyncio, logging, sys, threading, warnings
from everstep.elastic.launch.installed_files import avoid_installed_files

async def main():
    sys.addaudithook(lambda event, given: event == "open" and threading.Event().wait())
    await asyncio.get_running_loop().getaddrinfo("127.0.0.1", 1)
    warnings.warn("a warning", source=main)
    try:
        logging.mising
    except AttributeError:
        logging.exception("a bug")

avoid_installed_files()
asyncio.run(main())
"""


def test_an_event_loop_resolves_warns_and_logs_errors_while_every_open_hangs(tmp_path):
    script = tmp_path / "loop.py"
    script.write_text(TROUBLED_LOOP)
    ended = subprocess.run(
        [sys.executable, script], capture_output=True, text=True, check=True, timeout=60
    )
    assert "a warning" in ended.stderr and "line 10, in main" in ended.stderr
