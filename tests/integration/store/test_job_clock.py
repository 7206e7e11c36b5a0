"""The clock of a job: one for all processes of a host, whatever is done to the wall clock."""

from __future__ import annotations

import asyncio

from everstep.elastic.store.job_clock import HostClocks, join_clock
from everstep.elastic.store.memory import MemoryStore


class Host:
    """A host that has been up for a while."""

    def __init__(self, boot: str, up_seconds: float, wall: float) -> None:
        self.up_seconds = up_seconds
        self.wall = wall
        self.clocks = HostClocks(boot, lambda: self.up_seconds, lambda: self.wall)

    def wait(self, seconds: float) -> None:
        self.up_seconds += seconds
        self.wall += seconds


def test_all_processes_of_a_host_have_one_clock_though_the_wall_clock_was_set() -> None:
    async def main() -> None:
        store, host = MemoryStore(), Host("first boot", 50.0, 1000.0)
        before = await join_clock(store, "job", host.clocks)
        assert before.now() == 1000.0
        host.wait(10.0)
        host.wall += 600.0
        later = await join_clock(store, "job", host.clocks)
        assert before.now() == later.now() == 1010.0
        assert later.wall_ahead() == 600.0
        host.wall -= 5000.0
        assert before.now() == later.now() == 1010.0

    asyncio.run(main())


def test_a_host_joins_with_what_its_own_wall_clock_shows_and_anew_with_each_boot() -> None:
    async def main() -> None:
        store = MemoryStore()
        one, other = Host("one", 50.0, 1000.0), Host("other", 7.0, 1001.0)
        assert (await join_clock(store, "job", one.clocks)).now() == 1000.0
        assert (await join_clock(store, "job", other.clocks)).now() == 1001.0
        again = Host("one again", 3.0, 2000.0)
        assert (await join_clock(store, "job", again.clocks)).now() == 2000.0

    asyncio.run(main())


def test_the_clock_of_this_host_shows_its_time() -> None:
    clock = asyncio.run(join_clock(MemoryStore(), "job"))
    assert clock.now() <= clock.now() and abs(clock.wall_ahead()) < 60.0
