"""The thread that reads the probes: whose turn it is, and what it does about those that hang."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from queue import Queue

import pytest

from everstep.health.hardware_probe import ProbeAbsent
from everstep.health.monitor import Monitor, News, Observed
from everstep.health.probes.scripted import Scripted
from everstep.health.rules import Section
from everstep.health.signals import HardwareSignal, Message, ProbeChange, ProbeState, Reading

WAIT_SECONDS = 60.0


class Clock:
    """A clock that tests set."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


class Probe:
    """Calls `answer` for what it reads."""

    def __init__(self, name: str, answer: Callable[[], Iterable[HardwareSignal]]) -> None:
        self.name = name
        self.seconds = 0.0
        self.is_closed = False
        self._answer = answer

    def fileno(self) -> int | None:
        return None

    def read(self, now: float) -> Iterable[HardwareSignal]:
        return self._answer()

    def silent(self) -> Iterable[HardwareSignal]:
        return (Message(Section.CONDITION, "nvml_silent", None, self.name),)

    def close(self) -> None:
        self.is_closed = True


class Watch:
    """A monitor and what it said."""

    def __init__(self, *probes: Probe | Scripted) -> None:
        self.clock = Clock()
        self.news: Queue[News] = Queue()
        self.monitor = Monitor(probes, 2.0, self.news.put, self.clock)

    def changes(self, number: int) -> list[tuple[str, ProbeState, str]]:
        """The next so many changes of a probe's state."""
        found: list[tuple[str, ProbeState, str]] = []
        while len(found) < number:
            news = self.news.get(timeout=WAIT_SECONDS)
            if isinstance(news, ProbeChange):
                found.append((news.probe, news.state, news.reason))
        return found

    def signals(self) -> tuple[HardwareSignal, ...]:
        """What the next reading with any signal has."""
        while not isinstance(news := self.news.get(timeout=WAIT_SECONDS), Observed):
            continue
        return news.signals


def failing(error: Exception) -> Callable[[], Iterable[HardwareSignal]]:
    def answer() -> Iterator[HardwareSignal]:
        yield Reading("said before", None, 1.0)
        raise error

    return answer


@pytest.mark.parametrize(
    ("error", "state"),
    [(ProbeAbsent("no such card"), ProbeState.ABSENT), (OSError("no such card"), "failing")],
)
def test_a_probe_that_fails_is_a_state_and_stops_no_other(error: Exception, state: str) -> None:
    watch = Watch(Probe("broken", failing(error)), Probe("good", lambda: ()))
    watch.monitor.start()
    assert sorted(watch.changes(2)) == [
        ("broken", state, "no such card"),
        ("good", ProbeState.HEALTHY, ""),
    ]
    watch.monitor.close()
    assert watch.monitor.join(WAIT_SECONDS)


def test_what_a_probe_says_before_it_fails_counts() -> None:
    watch = Watch(Probe("broken", failing(OSError("gone"))))
    watch.monitor.start()
    assert watch.signals() == (Reading("said before", None, 1.0),)
    watch.monitor.close()
    assert watch.monitor.join(WAIT_SECONDS)


def test_others_go_on_without_a_probe_that_hangs() -> None:
    begun, over = threading.Event(), threading.Event()

    def hang() -> Iterable[HardwareSignal]:
        begun.set()
        assert over.wait(WAIT_SECONDS)
        return ()

    good = Probe("good", lambda: ())
    watch = Watch(Probe("hangs", hang), good)
    watch.monitor.start()
    assert begun.wait(WAIT_SECONDS)
    watch.monitor.check()
    watch.clock.now = 1.5
    watch.monitor.check()
    assert watch.changes(1) == [("good", ProbeState.HEALTHY, "")]
    # It may only be slow.
    watch.clock.now = 2.5
    watch.monitor.check()
    watch.monitor.check()
    assert watch.changes(1) == [
        ("hangs", ProbeState.FAILING, "The probe has not responded for 2.5 s.")
    ]
    # Its call returns at last.
    over.set()
    assert watch.changes(1) == [("hangs", ProbeState.HEALTHY, "")]
    watch.monitor.close()
    assert watch.monitor.join(WAIT_SECONDS)
    assert good.is_closed


def test_silence_is_a_sign() -> None:
    begun, over = threading.Event(), threading.Event()

    def hang() -> Iterable[HardwareSignal]:
        begun.set()
        over.wait(WAIT_SECONDS)
        return ()

    watch = Watch(Probe("NVML", hang))
    watch.monitor.start()
    assert begun.wait(WAIT_SECONDS)
    watch.clock.now = 10.0
    watch.monitor.check()
    assert watch.signals() == (Message(Section.CONDITION, "nvml_silent", None, "NVML"),)
    over.set()
    watch.monitor.close()
    assert watch.monitor.join(WAIT_SECONDS)


def test_news_wakes_the_thread() -> None:
    scripted = Scripted()
    watch = Watch(scripted)
    watch.monitor.start()
    message = Message(Section.XID, 79, None, "test")
    # The clock stands still, so no reading is due.
    scripted.tell([message])
    assert watch.signals() == (message,)
    watch.monitor.close()
    assert watch.monitor.join(WAIT_SECONDS)


def test_a_late_probe_is_read_once() -> None:
    read: Queue[float] = Queue()
    watch = Watch()

    class Timed(Probe):
        def read(self, now: float) -> Iterable[HardwareSignal]:
            read.put(now)
            return ()

    probe = Timed("timed", tuple)
    probe.seconds = 5.0
    scripted = Scripted()
    watch = Watch(probe, scripted)
    watch.monitor.start()
    assert read.get(timeout=WAIT_SECONDS) == 0.0
    # Six readings would have been due meanwhile.
    watch.clock.now = 33.0
    scripted.tell([Message(Section.XID, 79, None, "test")])
    assert read.get(timeout=WAIT_SECONDS) == 33.0
    watch.signals()
    watch.monitor.close()
    assert watch.monitor.join(WAIT_SECONDS)
    assert read.empty()
