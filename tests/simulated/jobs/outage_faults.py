"""The faults of an `OutageWorld`. They last up to minutes, and come in bursts.

Slow storage or a slow leader does no harm until the job has to act. So a burst is one blow, which
forces a recovery or an end, at about the same time as some conditions that hinder it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from sim_candidate import SimCandidate
from sim_disk import Trouble
from sim_process import Body, Process, Task
from sim_ranks import SimWorker
from sim_save import Outage
from store_port import JOB

from everstep.elastic.protocol.keys import key_of
from everstep.elastic.protocol.messages import StopRequested

if TYPE_CHECKING:
    from outage_world import Node, OutageWorld

NOTICE_SECONDS = 30.0


class OutageInjector:
    """In place of `FaultInjector`. `last_fault_at` is when the last fault so far is over."""

    def __init__(self, world: OutageWorld) -> None:
        self.last_fault_at = 0.0
        self._world, self._clock, self._rng = world, world.clock, world.rng
        self._seen: Counter[str] = Counter()
        self._due: list[tuple[str, int, Callable[[], None]]] = []
        self._held_until: dict[tuple[Process | None, str], float] = {}

    def begin(self) -> None:
        world, rng = self._world, self._rng
        if world.is_calm:
            return
        workers = world.shape.workers
        for _ in range(rng.choice((0, 1, 1) if world.save.start else (1, 2, 2))):
            trigger = rng.choice(("computing", "voted", "voted", "saving"))
            at = rng.randint(1, 2) if trigger == "saving" else rng.randint(workers, 6 * workers)
            self._due.append((trigger, at, self._burst))
        for trigger in ("restoring", "writing"):
            if rng.random() < 0.4:
                action = rng.choice((self._burst, self._hinder, self._fail_save))
                self._due.append((trigger, rng.randint(1, workers), action))
        if world.script.trouble == "layout":
            self._due.append(("voted", rng.randint(1, 4 * workers), self._lose_node))
        if world.save.start and rng.random() < 0.15:
            self._damage_checkpoint()

    def happened(self, trigger: str) -> None:
        self._seen[trigger] += 1
        for awaited, at, action in self._due:
            if awaited == trigger and at == self._seen[trigger]:
                self._clock.after(self._clock.delay(1.0), action)

    def reached(self, worker: SimWorker, point: str) -> None:
        self.happened(point)

    def _burst(self) -> None:
        rng = self._rng
        blows = (
            *(self._kill_worker, self._break_connection, self._break_connection, self._hang_gpu),
            *(self._lose_node, self._lose_nodes, self._unregister_agents, self._unregister_agents),
            *(self._uninstall, self._uninstall, self._cancel, self._evict, self._evict, self._stop),
            *(self._isolate_nodes, self._lose_first_node),
        )
        self._lasts(0.0)
        self._clock.after(3.0 * rng.random(), rng.choice(blows))
        for _ in range(rng.choice((0, 1, 1, 2, 2, 3))):
            self._clock.after(8.0 * rng.random() ** 2, self._hinder)

    def _hinder(self) -> None:
        conditions = (
            *(self._fail_save, self._fail_save, self._fail_journal, self._stall_file_system),
            *(self._slow_leader, self._deafen_leader, self._kill_leader, self._silence_store),
            *(self._slow_agents, self._slow_agents),
        )
        self._rng.choice(conditions)()

    def _seconds(self) -> float:
        return self._lasts(self._rng.choice((10.0, 40.0, 40.0, 150.0)) * (0.5 + self._rng.random()))

    def _lasts(self, seconds: float) -> float:
        self.last_fault_at = max(self.last_fault_at, self._clock.now + seconds)
        return seconds

    def _agents(self) -> list[Node]:
        return [agent for agent in self._world.agents.values() if not agent.process.dead]

    def _some_agents(self) -> list[Node]:
        agents = self._agents()
        return self._rng.sample(agents, min(len(agents), self._rng.choice((1, 2, len(agents)))))

    def _leaders(self) -> list[Process]:
        return [each.process for each in self._world.candidates if each.term is not None]

    def _hold(
        self, key: tuple[Process | None, str], seconds: float, release: Callable[[], None]
    ) -> None:
        """Call `release` once this condition is over, and every other with the same key."""
        until = self._held_until[key] = max(self._held_until.get(key, 0), self._clock.now + seconds)
        self._world.disturb(seconds)
        self._clock.after(
            until - self._clock.now, lambda: self._held_until[key] == until and release()
        )

    # Conditions.

    def _fail_save(self) -> None:
        self._world.save.fail(self._rng.choice(list(Outage)), self._seconds())

    def _fail_journal(self) -> None:
        self._world.disk.fail(self._seconds())

    def _stall_file_system(self) -> None:
        self._world.save.fail(Outage.STALLS, seconds := self._seconds())
        self._world.disk.fail(seconds, Trouble.STALLED)

    def _damage_checkpoint(self) -> None:
        if checkpoints := self._world.save.checkpoints:
            self._clock.log("the checkpoint of step %d is damaged", max(checkpoints))
            self._world.save.damaged.add(max(checkpoints))

    def _slow(self, process: Process, seconds: float) -> None:
        """Its event loop is blocked, but the thread that renews its lease is not."""
        self._clock.log("%s is blocked for %.1f s", process.name, seconds)
        process.stopped = True

        def go_on() -> None:
            process.resume()
            self._world.store.recover(process)

        self._hold((process, "blocked"), seconds, go_on)

    def _slow_leader(self) -> None:
        for process in self._leaders():
            self._slow(process, self._seconds())

    def _deafen_leader(self) -> None:
        for process in self._leaders():
            self._clock.log("%s hears nothing for %.1f s", process.name, seconds := self._seconds())
            self._world.store.delay_watches(process, seconds)

    def _kill_leader(self) -> None:
        self._kill_controllers([each for each in self._world.candidates if each.term is not None])

    def _kill_controllers(self, hosts: list[SimCandidate]) -> None:
        for host in hosts:
            self._clock.log("%s dies", host.process.name)
            host.kill()
            self._clock.after(self._seconds(), host.start)

    def _silence_store(self, seconds: float = 0.0) -> None:
        self._clock.log("the store falls silent for %.1f s", seconds := seconds or self._seconds())
        self._world.store.fall_silent()
        self._hold((None, "silent"), seconds, self._world.store.answer_again)

    def _slow_agents(self) -> None:
        seconds = self._seconds()
        for agent in self._some_agents():
            self._world.kept.out_of_reach(agent.process, seconds)
            self._slow(agent.process, seconds)

    # Blows.

    def _busy_worker(self) -> list[SimWorker]:
        busy = [w for w in self._world.workers() if w.rank and not w.dead and not w.rank.is_idle]
        return self._rng.sample(busy, min(1, len(busy)))

    def _kill_worker(self) -> None:
        for worker in self._busy_worker():
            self._clock.log("%s is killed", worker.member)
            self._world.kill(worker, returns=("at once",))

    def _break_connection(self) -> None:
        for worker in self._busy_worker():
            self._clock.log("a connection of %s breaks", worker.member)
            worker.rank.task.advance(worker.rank.task.token, error=ConnectionError("it was reset"))

    def _hang_gpu(self) -> None:
        for worker in self._busy_worker():
            self._clock.log("the GPU of %s hangs", worker.member)
            worker.rank.get_stuck()

    def _lose_node(self) -> None:
        self._lose_nodes(1)

    def _lose_nodes(self, most: int | None = None) -> None:
        seconds = self._seconds()
        for agent in self._some_agents()[:most]:
            self._clock.log("agent %d dies, %.1f", agent.node, seconds)
            agent.kill()
            self._clock.after(seconds, agent.start)

    def _unregister_agents(self, *, isolates: bool = False) -> None:
        """They lose the store for longer than their leases last, and then rejoin."""
        world = self._world
        seconds = self._lasts(world.limits.lease_seconds + self._seconds())
        for agent in self._some_agents():
            self._clock.log("agent %d loses the store for %.1f s", agent.node, seconds)
            world.kept.out_of_reach(agent.process, seconds)
            if isolates:
                world.network.cut([agent.node], world.agents, seconds)
                world.network.cut(world.agents, [agent.node], seconds)
            world.store.cut_off(agent.process)
            self._hold(
                (agent.process, "cut"), seconds, partial(world.store.reconnect, agent.process)
            )

    def _isolate_nodes(self) -> None:
        self._clock.log("the network is partitioned")
        self._unregister_agents(isolates=True)

    def _lose_first_node(self) -> None:
        """It takes etcd and the controllers with it, and the others get SIGTERM much later."""
        world, seconds = self._world, self._seconds()
        self._clock.log("node 0 dies with etcd")
        world.is_canceled = True
        world.agents[0].kill()
        self._kill_controllers(world.candidates)
        self._silence_store(seconds + 2 * NOTICE_SECONDS)
        self._clock.after(seconds, self._cancel)

    def _stop(self) -> None:
        self._clock.log("the job is asked to stop")
        self._request(StopRequested("everstep stop was called", save=True, by_user=True))

    def _request(self, request: StopRequested) -> None:
        def ask() -> Body:
            yield self._world.store.put(sender, key_of(JOB, request), request)

        Task(sender := Process(self._clock, "operator"), ask()).start()

    def _evict(self) -> None:
        """Some nodes or all get a spot notice, perhaps with the controllers, and are replaced."""
        seconds = self._seconds()
        for agent in self._some_agents():
            self._give_notice(agent, partial(agent.drain, seconds))
        if self._rng.random() < 0.3:
            self._kill_controllers(self._world.candidates)

    def _uninstall(self) -> None:
        """As `helm uninstall`."""
        for agent in self._agents():
            self._give_notice(agent, partial(agent.drain, None))
        self._end_control_plane()

    def _cancel(self) -> None:
        """As `scancel`."""
        for agent in self._agents():
            self._give_notice(agent, agent.expect_kill)
        self._request(StopRequested("a node received SIGTERM", save=True, is_urgent=True))
        self._end_control_plane()

    def _give_notice(self, agent: Node, on_signal: Callable[[], None]) -> None:
        process, delay = agent.process, 2.0 * self._rng.random() ** 2
        self._clock.log("agent %d gets its notice in %.1f s", agent.node, delay)
        self._world.kept.given_notice(process, delay + NOTICE_SECONDS)
        process.after(delay, on_signal)
        self._clock.after(delay + NOTICE_SECONDS, lambda: process.dead or agent.end_notice())

    def _end_control_plane(self) -> None:
        """The controllers, and etcd, may end long before the agents do."""
        world, rng = self._world, self._rng
        self._clock.log("the job is canceled")
        world.is_canceled = True
        if rng.random() < 0.4:
            self._clock.after(6.0 * rng.random() ** 2, self._kill_controllers, world.candidates)
        if rng.random() < 0.4:
            self._clock.after(6.0 * rng.random() ** 2, self._silence_store, 2 * NOTICE_SECONDS)
