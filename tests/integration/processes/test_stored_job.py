"""The ownership of a job's name, and ending a job that has no leader or does not respond."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

import pytest

from everstep.elastic.launch import stored_job
from everstep.elastic.launch.joining import started_file
from everstep.elastic.launch.stored_job import (
    NoJob,
    OtherJob,
    Unanswered,
    claimed,
    end_job,
    is_stopped_by_user,
    request_stop,
    tell_if_over,
)
from everstep.elastic.protocol.keys import (
    agent_key,
    controller_key,
    decode,
    encode,
    file_key,
    job_prefix,
    key_of,
    launcher_key,
    leader_key,
    permit_key,
    position_key,
    settings_key,
    stop_key,
)
from everstep.elastic.protocol.messages import Stop, StopRequested
from everstep.elastic.store.memory import MemoryLease, MemoryStore

TIMEOUT_SECONDS = 30.0
"""Spent only by a test that fails."""
STOP = stop_key("job")
REQUEST = key_of("job", StopRequested(""))


def run(work: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(work, TIMEOUT_SECONDS))


class Notices(list[str]):
    """What the user was shown, and a wait for the first of it that contains a text."""

    def __init__(self) -> None:
        super().__init__()
        self._more = asyncio.Event()

    def __call__(self, text: str) -> None:
        self.append(text)
        self._more.set()

    async def wait_for(self, text: str) -> None:
        while not any(text in each for each in self):
            self._more.clear()
            await self._more.wait()


async def left_behind(
    store: MemoryStore, *, controller: bool = True, leader: bool = True
) -> MemoryLease:
    """A job of which nobody wrote that it is over; returns the lease of its processes."""
    lease = await store.lease(5.0)
    assert isinstance(lease, MemoryLease)
    await store.put(settings_key("job"), b"settings")
    if controller:
        await store.put(controller_key("job", "controller0"), b"controller0", lease)
    await store.put(agent_key("job", 1), b"record", lease)
    if controller and leader:
        await store.put(leader_key("job"), b"controller0", lease)
    return lease


async def keys(store: MemoryStore) -> list[str]:
    return list((await store.get_prefix(job_prefix("job"))).values)


@pytest.mark.parametrize("requested", [False, True])
def test_a_run_takes_the_name_of_a_killed_one_over(requested: bool) -> None:
    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        lease = await left_behind(store)
        if requested:
            await store.put(REQUEST, encode(StopRequested("an earlier everstep stop")))

        async def take() -> list[str]:
            async with claimed(store, "job", 5.0, notices):
                return await keys(store)

        taking = asyncio.create_task(take())
        await notices.wait_for("Waiting up to")
        assert (
            "processes: the agent of node1, controller controller0; leader: controller0"
            in notices[0]
        )
        lease.expire()
        assert await taking == [launcher_key("job")]
        assert "was killed" in notices[-1]
        assert await keys(store) == []

    run(main())


def test_a_run_does_not_wait_for_a_job_that_writes() -> None:
    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        await left_behind(store)

        async def take() -> None:
            async with claimed(store, "job", 5.0, notices):
                raise AssertionError("it had the name of a job that lives")

        taking = asyncio.create_task(take())
        await notices.wait_for("Waiting up to")
        await store.put(position_key("job"), b"17")
        with pytest.raises(OtherJob, match=r"is running \(processes: .*everstep stop"):
            await taking
        assert settings_key("job") in await keys(store)

    run(main())


def test_a_job_that_is_silent_but_keeps_its_leases_lives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_job, "LATE_SECONDS", 0.01)

    async def main() -> None:
        store = MemoryStore()
        await left_behind(store)
        with pytest.raises(OtherJob):
            async with claimed(store, "job", 0.01, Notices()):
                pass

    run(main())


async def take_name(store: MemoryStore) -> None:
    with suppress(OtherJob):
        async with claimed(store, "job", 5.0, Notices()):
            pass


async def join_with_new_file(store: MemoryStore) -> None:
    await started_file(store, "job", b"new", Notices())


@pytest.mark.parametrize("arrive", [take_name, join_with_new_file])
@pytest.mark.parametrize("is_alive", [False, True])
def test_a_job_without_leases_is_deleted_only_if_no_agent_returns(monkeypatch, arrive, is_alive):
    monkeypatch.setattr(stored_job, "LOOK_SECONDS", 0.0)

    async def main() -> None:
        store = MemoryStore()
        lease = await left_behind(store)
        await store.put(file_key("job"), b"old")
        await store.put(permit_key("job", 1, 1), b"node1:7")
        lease.expire()
        arriving = asyncio.create_task(arrive(store))
        await asyncio.sleep(0)
        if is_alive:
            await store.put(agent_key("job", 1), b"record", await store.lease(5.0))
        await arriving
        assert (settings_key("job") in await keys(store)) == is_alive

    run(main())


def test_one_of_two_runs_gets_the_name() -> None:
    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        async with claimed(store, "job", 5.0, notices):
            second = asyncio.create_task(claimed(store, "job", 5.0, notices).__aenter__())
            await notices.wait_for("Waiting up to")
            await store.put(settings_key("job"), b"settings")
            with pytest.raises(OtherJob, match="the launcher"):
                await second

    run(main())


async def lead(store: MemoryStore, lease: MemoryLease) -> None:
    """Carry out a request to end the job, and leave."""
    async for change in store.watch(REQUEST, after=0):
        assert change.value is not None
        request = decode("job", change.key, change.value)
        assert isinstance(request, StopRequested)
        outcome = "saved" if request.save else request.outcome
        await store.put(STOP, encode(Stop(request.reason, outcome)))
        lease.expire()
        return


@pytest.mark.parametrize(("save", "outcome"), [(False, "interrupted"), (True, "saved")])
def test_the_leader_ends_a_job_that_lives(save: bool | None, outcome: str) -> None:
    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        leading = asyncio.create_task(lead(store, await left_behind(store)))
        await end_job(store, "job", 5.0, notices, save=save)
        await leading
        assert "leader: controller0" in notices[0]
        assert notices[1] == f"Job job is over ({outcome}: everstep stop was called)."
        assert not any("no checkpoint" in text for text in notices)
        assert await keys(store) == []

    run(main())


@pytest.mark.parametrize("save", [None, False, True])
def test_only_the_stop_command_counts_as_a_stop_by_the_user(save: bool | None) -> None:
    async def main() -> None:
        store = MemoryStore()
        await left_behind(store)
        assert not await is_stopped_by_user(store, "job")
        await request_stop(store, "job", StopRequested("node0 received SIGTERM", save=True))
        assert not await is_stopped_by_user(store, "job")
        await end_job(store, "job", 5.0, Notices(), wait=False, save=save)
        assert await is_stopped_by_user(store, "job")

    run(main())


def test_a_standby_that_is_about_to_lead_ends_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_job, "PROGRESS_SECONDS", 0.01)

    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        lease = await left_behind(store, leader=False)
        ending = asyncio.create_task(end_job(store, "job", 5.0, notices, save=True))
        await notices.wait_for("Still waiting")
        await lead(store, lease)
        await ending
        assert "Job job is over (saved: everstep stop was called)." in notices

    run(main())


def test_stop_warns_that_a_job_without_hooks_cannot_save() -> None:
    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        await left_behind(store)
        await end_job(store, "job", 5.0, notices, wait=False, save=True, has_hooks=False)
        assert "cannot save" in notices[0] and "Asked job job to end" in notices[1]

    run(main())


def test_agents_without_a_controller_are_ended_too() -> None:
    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        lease = await left_behind(store, controller=False)
        ending = asyncio.create_task(end_job(store, "job", 5.0, notices, save=True))
        # As an agent does.
        async for change in store.watch(STOP, after=0):
            assert change.value is not None
            lease.expire()
            break
        await ending
        assert "no controller was left" in notices[1]
        assert "told to write any snapshots" in notices[2]
        assert "The job saved no checkpoint" in notices[3]
        assert await keys(store) == []

    run(main())


def test_a_job_that_was_killed_or_is_over_is_deleted() -> None:
    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        (await left_behind(store)).expire()
        await end_job(store, "job", 5.0, notices, wait=False)
        assert "was killed" in notices[0]
        assert await keys(store) == []
        await store.put(STOP, encode(Stop("all 60 steps are committed", "completed")))
        await end_job(store, "job", 5.0, notices)
        assert "Job job is over (completed: all 60 steps are committed)." in notices
        assert await keys(store) == []
        with pytest.raises(NoJob):
            await end_job(store, "job", 5.0, notices)

    run(main())


def test_a_job_that_does_not_answer_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_job, "ANSWER_SECONDS", 0.05)
    monkeypatch.setattr(stored_job, "PROGRESS_SECONDS", 0.01)

    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        await left_behind(store)
        with pytest.raises(Unanswered, match="leader: controller0"):
            await end_job(store, "job", 5.0, notices)
        assert any("Still waiting" in text for text in notices)
        assert REQUEST in await keys(store)
        await end_job(store, "job", 5.0, notices, wait=False)

    run(main())


def test_whoever_starts_a_job_that_is_over_is_told_how_it_goes_on() -> None:
    async def main() -> None:
        store, notices = MemoryStore(), Notices()
        await tell_if_over(store, "job", notices)
        assert notices == []
        await store.put(STOP, encode(Stop("all steps are committed", "completed")))
        await tell_if_over(store, "job", notices)
        (notice,) = notices
        assert "free its name with `everstep stop`" in notice

    run(main())
