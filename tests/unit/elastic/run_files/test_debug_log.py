"""The debug log is apart from the script's logging, bounded, never blocks and has no secrets."""

import os
import re
import subprocess
import sys

import pytest

from everstep.elastic.agent.events import SendToWorkers, WorkerWrote
from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.protocol.messages import ScriptRaised
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.elastic.run_files import debug_log
from everstep.elastic.run_files.debug_log import DebugLog
from everstep.elastic.run_files.debug_text import decision_text
from everstep.elastic.worker.restarts import KillRank, Tick
from everstep.health.events import DeviceId

MEMBER = Member(DeviceId(3, 2), 1)
NAME = "everstep-debug-node3.log"
SCRIPT = """
import logging.config, sys
from everstep.elastic.run_files.debug_log import debug_log
debug_log.join(sys.argv[1], "rank")
logging.basicConfig(level=logging.DEBUG, format="%(message)s")
logging.debug("the script's")
logging.setLogRecordFactory(None)
debug_log.debug("first")
logging.config.dictConfig({"version": 1})
logging.disable()
debug_log.debug("second")
"""


@pytest.fixture(autouse=True)
def switched_on(monkeypatch):
    monkeypatch.setenv("EVERSTEP_LOG", "debug")


def written(folder):
    assert flush_logs()
    return (folder / NAME).read_text()


@pytest.mark.parametrize("value", ["", "1"])
def test_log_is_off_without_the_value_debug(tmp_path, monkeypatch, caplog, value):
    monkeypatch.setenv("EVERSTEP_LOG", value)
    log = DebugLog.open(tmp_path, "node3")
    with log.timed("%d", "never formatted"):
        log.debug("%d", "never formatted")
    assert not log.address and not [*tmp_path.iterdir()]
    assert ("Set it to `debug`" in caplog.text) == bool(value)


def test_scripts_logging_neither_sees_nor_silences_the_log(tmp_path, monkeypatch):
    address = DebugLog.open(tmp_path, "node3").address
    monkeypatch.delenv("EVERSTEP_LOG")
    script = subprocess.run(
        [sys.executable, "-c", SCRIPT, address], capture_output=True, check=True
    )
    assert script.stdout + script.stderr == b"the script's\n"
    line = r"[\d-]+T[\d:]+\.\d{3}Z rank \[\d+ MainThread\] (.*)"
    assert re.findall(line, written(tmp_path)) == ["first", "second"]


def test_address_of_another_file_is_not_written_to(tmp_path):
    with (tmp_path / "data").open("w") as file:
        log = DebugLog()
        log.join(f"/proc/self/fd/{file.fileno()}", "rank")
        log.debug("a line")
    assert not (tmp_path / "data").read_text()


def test_only_the_types_of_errors_and_no_strings_of_events_are_logged(tmp_path):
    log = DebugLog.open(tmp_path, "node3")
    update = UpdateRequested("hunter2", ("--any-flag", "hunter2"))
    others = [b"hunter2", {"hunter2": "hunter2"}, KeyError("hunter2"), tmp_path / "hunter2"]
    with pytest.raises(KeyError), log.timed("a block"):
        log.decide(lambda _: {}["hunter2"], Tick())
    log.decide(
        lambda _: [update], WorkerWrote(MEMBER, ScriptRaised(8, MEMBER, 5, "hunter2", "hunter2"))
    )
    log.decide(lambda _: others, update)

    text = written(tmp_path)
    assert "hunter2" not in text and "Tick -> [KeyError]" in text
    assert "KeyError after" in text and "ScriptRaised(generation=8, member=node3/2#1" in text


def test_idle_ticks_have_no_line_and_large_jobs_no_long_one():
    assert not decision_text(Tick(), [])
    assert decision_text(Tick(), [KillRank(True)]) == "Tick -> [KillRank(may_hang=True)]"
    assert len(decision_text(Tick(), [SendToWorkers(None, (MEMBER,) * 10_000)] * 1000)) < 2000


def test_log_keeps_its_newest_lines_in_two_bounded_files(tmp_path, monkeypatch):
    monkeypatch.setattr(debug_log, "MAX_BYTES", 1 << 20)
    log = DebugLog.open(tmp_path, "node3")
    for number in range(6000):
        log.debug("%1000d", number)
    assert written(tmp_path).endswith(" 5999\n")
    assert sorted(path.name for path in tmp_path.iterdir()) == [NAME, f"{NAME}.1"]
    assert all(path.stat().st_size < 1.3 * 2**20 for path in tmp_path.iterdir())


def test_writer_does_not_wait_for_a_log_that_hangs(tmp_path):
    os.mkfifo(tmp_path / NAME)
    log = DebugLog.open(tmp_path, "node3")
    for number in range(1000):
        log.debug("%1000d", number)
    with (tmp_path / NAME).open() as file:
        assert [int(file.readline().split()[-1]) for _ in range(1000)] == [*range(1000)]
