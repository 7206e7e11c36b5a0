"""A job that ends during a stall waits for its journal, until a signal or a timeout."""

import asyncio
import math
import threading
from unittest.mock import AsyncMock, Mock

import pytest

from everstep.elastic.launch import last_writes
from everstep.elastic.leader import background_writes


@pytest.mark.parametrize("is_signaled", [False, True])
def test_leader_says_that_it_waits_for_a_blocked_write(monkeypatch, is_signaled):
    monkeypatch.setattr(background_writes, "END_SECONDS", 0.0)
    answers = threading.Event()
    patience = [600.0]

    def notify(_at, _notice):
        patience.append(0.0) if is_signaled else answers.set()

    async def conclude():
        recorder = Mock(write=lambda _: answers.wait(), waiting=0, notify=notify)
        writes = background_writes.BackgroundWrites(recorder, lambda: 1.0)
        return await writes.conclude(AsyncMock(return_value=math.inf), lambda: patience[-1])

    problem = asyncio.run(conclude())
    answers.set()
    assert bool(problem) == is_signaled


def test_last_lines_wait_for_a_valid_claim_that_is_renewed_while_a_write_blocks():
    is_renewed = threading.Event()
    claims, allowed = [-math.inf, -math.inf], []

    async def claim():
        if claims:
            return claims.pop()
        is_renewed.set()
        return math.inf

    def write(may_go_on):
        assert claims or is_renewed.wait(30)
        allowed.append(may_go_on())
        recorder.waiting -= allowed[-1]

    async def conclude():
        return await background_writes.BackgroundWrites(recorder, lambda: 1.0).conclude(claim)

    recorder = Mock(write=write, waiting=1)
    assert asyncio.run(conclude()) is None
    assert is_renewed.is_set() and allowed[-1] and not recorder.waiting


@pytest.mark.parametrize(("seconds", "signal_at", "looks"), [(600, 9, 4), (600, 2, 2), (0, 9, 0)])
def test_launcher_waits_for_the_leader_to_resign(monkeypatch, seconds, signal_at, looks):
    monkeypatch.setattr(last_writes, "LOOK_SECONDS", 0.0)
    get = AsyncMock(side_effect=[b"leader"] * 3 + [None])
    waits = last_writes.LastWrites(seconds, lambda: get.call_count >= signal_at, print)
    asyncio.run(waits.await_journal(Mock(get=get), Mock(job="job", notify=None)))
    assert get.call_count == looks
