"""A worker's line to its agent: what is kept goes out with what is sent, and in order."""

from __future__ import annotations

import sys
import threading
from multiprocessing import Pipe
from multiprocessing.connection import Connection

import msgspec
import pytest

from everstep.elastic.protocol.messages import FaultFired
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.link import AgentLink
from everstep.health.events import DeviceId

MEMBER = Member(DeviceId(0, 1), 1)


def message(number: int, phase: str = "vote") -> FaultFired:
    return FaultFired(number, MEMBER, number, phase, 0.0)


@pytest.fixture
def line() -> tuple[AgentLink, Connection]:
    here, there = Pipe()
    return AgentLink(here), there


def received(there: Connection) -> list[FaultFired]:
    """The messages in the next frame."""
    return msgspec.msgpack.decode(there.recv_bytes(), type=list[FaultFired])


def test_what_is_kept_goes_out_before_what_is_sent_next(line: tuple[AgentLink, Connection]) -> None:
    link, there = line
    link.send_later(message(1))
    link.send_later(message(2))
    assert not there.poll(0)
    link.send(message(3))
    assert received(there) == [message(1), message(2), message(3)]
    link.send(message(4))
    assert received(there) == [message(4)] and not there.poll(0)


def test_each_message_comes_once_and_in_its_thread_s_order(
    line: tuple[AgentLink, Connection],
) -> None:
    link, there = line
    count = 300

    def heartbeat() -> None:
        for number in range(count):
            link.send(message(number, "heartbeat"))

    def train() -> None:
        for number in range(count):
            send = link.send if number % 7 == 0 else link.send_later
            send(message(number, "train"))

    threads = [threading.Thread(target=each) for each in (heartbeat, train)]

    def end() -> None:
        for thread in threads:
            thread.join()
        # The last messages may be kept.
        link.send(message(count, "end"))

    for thread in (*threads, ending := threading.Thread(target=end)):
        thread.start()
    arrived: dict[str, list[int]] = {}
    while "end" not in arrived:
        for each in received(there):
            arrived.setdefault(str(each.phase), []).append(each.step)
    ending.join()
    assert arrived["heartbeat"] == arrived["train"] == list(range(count))


def test_a_worker_that_cannot_read_a_message_says_why_before_it_ends(
    line: tuple[AgentLink, Connection],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr("everstep.elastic.worker.link.os._exit", sys.exit)
    link, there = line
    there.send_bytes(b"no message")
    with pytest.raises(SystemExit, match="1"):
        link._read(lambda _message: None)
    assert "msgspec." in capsys.readouterr().err
