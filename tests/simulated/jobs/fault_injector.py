"""Waits for the trigger of each fault of a simulated run, and injects the fault."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import TYPE_CHECKING

from random_faults import (
    Kind,
    SimFault,
    new_clock_faults,
    new_faults,
    new_full_disk_faults,
    new_hardware_faults,
    new_lease_faults,
    new_save_faults,
    new_silence_faults,
    new_snapshot_faults,
    new_vacating_faults,
)
from sim_agent import SimAgent
from sim_candidate import SimCandidate
from sim_disk import Trouble
from sim_hardware import TROUBLES
from sim_process import Body, Process, Task
from sim_ranks import SimRank, SimWorker
from store_port import JOB

from everstep.elastic.protocol.keys import key_of
from everstep.elastic.protocol.messages import DrainRequested, StopRequested
from everstep.health.classify import Fenced
from everstep.health.events import DeviceId, FaultKind

if TYPE_CHECKING:
    from world import World

STALL_SECONDS = 15.0
"""So soon after the last fault, a leader has ended a wait that nothing else would end."""
SILENCE_SECONDS = 20.0
"""Longer than a leader waits for a worker's answer."""
HANG_NOTICED_SECONDS = 4.0
"""After which the peers of a worker that hangs give its connections up."""

_HARMLESS = (Kind.DRAIN, Kind.VACATE, Kind.DISK, Kind.FILL_DISK, Kind.FORK_SERVER_KILL)
"""What no worker fails for."""
_OF_TRAINING = (
    Kind.SLOW_NETWORK,
    Kind.STOP,
    Kind.LOSE_CHECKPOINT,
    Kind.LOSE_NODES,
    Kind.DAMAGE,
    Kind.HANG_GPU,
    Kind.CUT,
)


class FaultInjector:
    """The faults of one world; `last_fault_at` is the time of the last.

    `sets_clocks`: they also set the wall clocks of hosts. That excuses nothing, and what is drawn
    for it comes from a source of its own, so all else is the same with and without.
    """

    def __init__(self, world: World, *, sets_clocks: bool) -> None:
        self._world = world
        self._clock = world.clock
        self._faults = new_faults(world.clock.rng, world.shape.steps)
        if world.checkpoints.is_on:
            save_rng = Random(f"{world.clock.seed} checkpoints")
            self._faults += new_save_faults(save_rng, world.shape.steps)
        self._hardware_rng = Random(f"{world.clock.seed} hardware")
        self._faults += new_hardware_faults(self._hardware_rng, world.shape.steps)
        self._vacating_rng = Random(f"{world.clock.seed} vacating")
        self._faults += new_vacating_faults(self._vacating_rng, world.shape.steps)
        silence_rng = Random(f"{world.clock.seed} silence")
        self._faults += new_silence_faults(silence_rng, world.shape.steps)
        self._faults += new_lease_faults(Random(f"{world.clock.seed} leases"), world.shape.steps)
        disk_rng = Random(f"{world.clock.seed} full disk")
        self._faults += new_full_disk_faults(disk_rng, world.shape.steps)
        self._clock_rng = Random(f"{world.clock.seed} wall clocks")
        # Every fault draws a rank, so those on clocks must come up even if they set nothing.
        self._faults += new_clock_faults(self._clock_rng, world.shape.steps)
        self._sets_clocks = sets_clocks
        self._rng = Random(f"{world.clock.seed} megatron strikes")
        self._faults += new_snapshot_faults(self._rng, world.shape.steps)
        self._seen: Counter[str] = Counter()
        self.last_fault_at = 0.0

    def has(self, *kinds: Kind) -> bool:
        """Whether the seed has drawn faults of all these kinds, as often as they are given."""
        return Counter(kinds) <= Counter(fault.kind for fault in self._faults)

    def begin(self) -> None:
        """Those whose time is known are due then."""
        for fault in self._faults:
            if fault.trigger == "time":
                self._clock.after(fault.at + fault.delay, self._inject, fault, None)

    def happened(self, trigger: str) -> None:
        """A phase began, or a key was written."""
        self._seen[trigger] += 1
        self._spring(trigger, self._seen[trigger], None)

    def reached(self, worker: SimWorker, point: str) -> None:
        """A worker's step came to a point."""
        self._spring(point, worker.step, worker)

    def _spring(self, trigger: str, at: int, worker: SimWorker | None) -> None:
        for fault in self._faults:
            if fault.trigger == trigger and fault.at == at and not fault.done:
                fault.done = True
                self._clock.after(fault.delay, self._inject, fault, worker)

    def _inject(self, fault: SimFault, at: SimWorker | None) -> None:
        workers = self._world.workers()
        ranks = [w.rank for w in workers if w.rank and not w.dead and not w.rank.is_idle]
        rank = self._rng.choice(ranks) if ranks else None
        if fault.kind is Kind.CLOCK:
            self._set_clocks(fault.seconds)
        elif fault.kind in _OF_TRAINING:
            self._inject_into_training(fault, rank)
        else:
            self._inject_into_cluster(fault, at)

    def _inject_into_cluster(self, fault: SimFault, at: SimWorker | None) -> None:
        world, seconds = self._world, fault.seconds
        self.last_fault_at = self._clock.now + seconds
        if fault.kind not in _HARMLESS:
            world.oracle.avoidance.is_calm = False
        match fault.kind:
            case (
                Kind.KILL | Kind.HANG | Kind.FALL_SILENT | Kind.SLOW | Kind.FALSE_ALARM | Kind.FLAP
            ):
                self._inject_into_workers(fault, at)
            case Kind.PARTITION:
                self._partition(seconds)
            case Kind.AGENT_KILL | Kind.AGENT_STOP | Kind.AGENT_CUT | Kind.NODE_CUT:
                self._inject_into_agent(fault, at)
            case Kind.DRAIN:
                self._drain(at, seconds)
            case Kind.VACATE:
                node = self._vacating_rng.choice(list(world.agents))
                self._clock.log("node %d is to hand its work over for %.1f s", node, seconds)
                Task(Process(self._clock, "operator"), self._vacate(node, seconds)).start()
            case Kind.FORK_SERVER_KILL:
                self._kill_fork_servers(fault.victims)
            case Kind.LEADER_KILL | Kind.LEADER_STOP | Kind.LEADER_CUT:
                leaders = [each for each in world.candidates if each.term is not None]
                for leader in leaders:
                    self._inject_into_leader(fault.kind, leader, seconds)
            case Kind.HARDWARE:
                there = [each.hardware for each in world.agents.values() if each.hardware]
                if there:
                    rng = self._hardware_rng
                    rng.choice(there).report(rng.choice(TROUBLES), rng)
            case Kind.EARLY_LEASES:
                world.store.end_leases_early(1.0 / fault.victims)
            case Kind.DISK:
                world.disk.fail(seconds)
            case Kind.FILL_DISK:
                world.disk.fail(seconds, Trouble.FULL)
            case Kind.OUTAGE:
                self._clock.log("the store falls silent for %.1f s", seconds)
                world.store.fall_silent()
                self._clock.after(seconds, self._store_answers)

    def _set_clocks(self, seconds: float) -> None:
        """Set the wall clock of one host, or of all."""
        hosts = [each.clocks for each in (*self._world.candidates, *self._world.agents.values())]
        joined = [clocks for clocks in hosts if clocks.job is not None and self._sets_clocks]
        if joined and self._clock_rng.random() < 0.5:
            joined = [self._clock_rng.choice(joined)]
        for clocks in joined:
            self._clock.log("the wall clock of %s is set by %+.0f s", clocks.name, seconds)
            clocks.set_wall(seconds)

    # The ranks and their state.

    def _inject_into_training(self, fault: SimFault, rank: SimRank | None) -> None:
        world, clock, rng = self._world, self._clock, self._rng
        match fault.kind:
            case Kind.SLOW_NETWORK:
                node = rng.choice(list(world.agents))
                clock.log("node %d copies slowly for %.1f s", node, 2 * fault.seconds)
                world.slow_until[node] = clock.now + 2 * fault.seconds, 0.5 + 2.0 * rng.random()
            case Kind.STOP:
                clock.log("the job is asked to stop")
                world.oracle.is_stopped = True
                Task(operator := Process(clock, "operator"), self._ask_to_stop(operator)).start()
            case Kind.LOSE_CHECKPOINT if world.save.checkpoints:
                clock.log("the newest checkpoint is damaged")
                world.has_lost_files = True
                del world.save.checkpoints[max(world.save.checkpoints)]
            case Kind.LOSE_NODES if rank is not None:
                self._lose_with_buddy(rank, fault.seconds)
            case Kind.DAMAGE if rank is not None:
                self._damage(rank)
            case Kind.HANG_GPU if rank is not None:
                clock.log("the GPU of %s hangs", rank.member)
                rank.get_stuck()
                clock.after(STALL_SECONDS, self._must_be_over, rank)
            case Kind.CUT if rank is not None:
                clock.log("a connection of %s breaks", rank.member)
                if rank.waits_since is not None:
                    rank.task.advance(rank.task.token, error=ConnectionError("it was reset"))
            case _:
                return
        self.last_fault_at = max(self.last_fault_at, clock.now + fault.seconds)
        world.oracle.avoidance.is_calm = False

    def _must_be_over(self, rank: SimRank) -> None:
        early = self.last_fault_at + STALL_SECONDS - self._clock.now
        if early > 0.0:
            self._clock.after(early + 0.01, self._must_be_over, rank)
        else:
            self._world.oracle.waits_no_more(rank)

    def _ask_to_stop(self, operator: Process) -> Body:
        request = StopRequested("SIGTERM", save=True)
        yield self._world.store.put(operator, key_of(JOB, request), request)

    def _lose_with_buddy(self, rank: SimRank, seconds: float) -> None:
        """A node is lost, and at once or soon another: its buddy, or any."""
        node, agents = rank.member.device.node, self._world.agents
        buddy = rank.plan.megatron.buddies.get(node, node)
        other = self._rng.choice((buddy, self._rng.choice(list(agents))))
        self._world.disturb(seconds + 3.0)
        self._lose_node(node, seconds)
        self._clock.after(3.0 * self._rng.random() ** 2, self._lose_node, other, seconds)

    def _lose_node(self, node: int, seconds: float) -> None:
        agent = self._world.agents[node]
        if not agent.process.dead:
            self._clock.log("agent %d dies, %.1f", node, seconds)
            agent.kill()
            self._clock.after(seconds, agent.start)

    def _damage(self, rank: SimRank) -> None:
        """Bits change in a node's own copies of a rank's shards, and then the rank dies."""
        worker = next(each for each in self._world.workers() if each.rank is rank)
        memory = self._world.memories[rank.plan.megatron.servers[rank.member.device.node]]
        self._clock.log("the shards of %s are damaged on its node", rank.member)
        held = memory.shards._held.values()
        memory.damaged |= {(each.snapshot, rank.number) for each in held}
        # The agent may have given the committed one up for a newer one, which fares no better.
        memory.damaged.add((self._world.oracle.snapshots.committed, rank.number))
        self._world.kill(worker, returns=("at once",))

    # Workers.

    def _inject_into_workers(self, fault: SimFault, at: SimWorker | None) -> None:
        world, rng = self._world, self._clock.rng
        alive = [w for w in world.workers() if not w.dead and not w.hung]
        rng.shuffle(alive)
        if at in alive and rng.random() < 0.6:
            alive.remove(at)
            alive.insert(0, at)
        if not alive:
            return
        victim = alive[0]
        match fault.kind:
            case Kind.KILL:
                # Often enough somebody is left; now and then nobody is.
                spared = world.shape.tensor if rng.random() < 0.95 else 0
                for worker in alive[: max(1, min(fault.victims, len(alive) - spared))]:
                    world.kill(worker)
            case Kind.HANG:
                self._hang(victim, fault.seconds)
            case Kind.FALL_SILENT:
                self.last_fault_at += SILENCE_SECONDS
                self._hang(victim, SILENCE_SECONDS, noticed_after=SILENCE_SECONDS)
            case Kind.SLOW:
                self._clock.log("%s takes its time", victim.member)
                victim.process.stopped = True
                self._clock.after(3.0 + 2.7 * rng.random(), self._wake, victim)
            case Kind.FALSE_ALARM:
                self._clock.log("%s is taken for one that hangs", victim.member)
                self._fence(victim)
            case Kind.FLAP:
                self._flap(victim.member.device, fault.victims + 2)

    def _hang(self, worker: SimWorker, seconds: float, *, noticed_after: float = 1.0) -> None:
        clock = self._clock
        clock.log("%s hangs in step %d", worker.member, worker.step)
        worker.process.stopped = True
        clock.after(HANG_NOTICED_SECONDS, self._give_up, worker)
        clock.after(noticed_after + 8.0 * clock.rng.random(), self._fence_if_hung, worker)
        if clock.rng.random() < 0.4:
            clock.after(seconds, self._wake, worker)

    def _give_up(self, worker: SimWorker) -> None:
        if worker.hung and not worker.dead:
            self._world.abort(worker)

    def _fence_if_hung(self, worker: SimWorker) -> None:
        if worker.hung and not worker.dead:
            self._fence(worker)

    def _wake(self, worker: SimWorker) -> None:
        if not worker.dead and worker.hung:
            self._clock.log("%s goes on", worker.member)
            worker.excused_until = self._clock.now + HANG_NOTICED_SECONDS
            worker.process.resume()

    def _fence(self, worker: SimWorker) -> None:
        agent = self._world.agents[worker.member.device.node]
        device, incarnation = worker.member.device, worker.member.incarnation
        if agent.processes is not None:
            signal = Fenced(device, incarnation, FaultKind.HANG, "made no progress")
            agent.process.call(agent.processes.report_hang, worker, signal)

    def _flap(self, device: DeviceId, times: int) -> None:
        for worker in self._world.workers():
            if worker.member.device == device:
                self._world.kill(worker, returns=("at once", "at once", "later"))
        if times > 1:
            self._clock.after(1.0 + 8.0 * self._clock.rng.random(), self._flap, device, times - 1)

    # Nodes.

    def _partition(self, seconds: float) -> None:
        world, rng = self._world, self._clock.rng
        nodes = list(world.agents)
        if len(nodes) < 2:
            return
        rng.shuffle(nodes)
        border = rng.randint(1, len(nodes) - 1)
        here, there = nodes[:border], nodes[border:]
        self._clock.log("nodes %s do not reach %s for %.1f s", here, there, seconds)
        world.disturb(seconds)
        world.network.cut(here, there, seconds)
        if rng.random() < 0.5:
            world.network.cut(there, here, seconds)

    def _pick(self, agents: list[SimAgent], at: SimWorker | None) -> SimAgent | None:
        """One of `agents`, rather that of the worker `at`; of a single node rather none."""
        world, rng = self._world, self._clock.rng
        if not agents or (len(world.agents) == 1 and rng.random() < 0.9):
            return None
        agent = rng.choice(agents)
        here = world.agents[at.member.device.node] if at is not None else agent
        return here if here in agents and rng.random() < 0.6 else agent

    def _drain(self, at: SimWorker | None, seconds: float) -> None:
        world, rng = self._world, self._clock.rng
        agents = [a for a in world.agents.values() if not a.process.dead and not a.leaving]
        agent = self._pick(agents, at)
        if agent is None:
            return
        returns = rng.random() < 0.8
        self._clock.log("agent %d is to leave, %s", agent.node, seconds if returns else "for ever")
        self.last_fault_at += world.agent_health.drain_timeout_seconds
        agent.process.call(agent.drain, seconds if returns else None)

    def _vacate(self, node: int, seconds: float) -> Body:
        operator, store = Process(self._clock, "operator"), self._world.store
        for request in (DrainRequested(node, "its machine is to go"), DrainRequested(node)):
            yield store.put(operator, key_of(JOB, request), request)
            yield operator.sleep(seconds)

    def _kill_fork_servers(self, victims: int) -> None:
        """Nobody is to notice, but whoever needs a new process meanwhile."""
        agents = [agent for agent in self._world.agents.values() if not agent.process.dead]
        self._clock.rng.shuffle(agents)
        for agent in agents[:victims]:
            self._clock.log("the fork server of agent %d dies", agent.node)
            agent.fork_server.kill()

    def _inject_into_agent(self, fault: SimFault, at: SimWorker | None) -> None:
        world, rng, seconds = self._world, self._clock.rng, fault.seconds
        agents = [agent for agent in world.agents.values() if not agent.process.dead]
        agent = self._pick(agents, at)
        if agent is None:
            return
        world.disturb(seconds)
        match fault.kind:
            case Kind.AGENT_KILL:
                returns = rng.random() < 0.8
                self._clock.log("agent %d dies, %s", agent.node, seconds if returns else "for ever")
                agent.kill()
                if returns:
                    self._clock.after(seconds, agent.start)
            case Kind.AGENT_STOP:
                self._clock.log("agent %d stops for %.1f s", agent.node, seconds)
                self._stop(agent, seconds)
            case _:
                self._clock.log("agent %d loses the store for %.1f s", agent.node, seconds)
                self._cut_off(agent, seconds)
                if fault.kind is Kind.NODE_CUT:
                    self._clock.log("node %d loses all others", agent.node)
                    others = [node for node in world.agents if node != agent.node]
                    world.network.cut([agent.node], others, seconds)
                    world.network.cut(others, [agent.node], seconds)

    def _inject_into_leader(self, kind: Kind, leader: SimCandidate, seconds: float) -> None:
        name = leader.process.name
        match kind:
            case Kind.LEADER_KILL:
                self._clock.log("%s dies", name)
                leader.kill()
                self._clock.after(1.0 + seconds, leader.start)
            case Kind.LEADER_STOP:
                self._clock.log("%s stops for %.1f s", name, seconds)
                self._stop(leader, seconds)
            case _:
                self._clock.log("%s loses the store for %.1f s", name, seconds)
                self._cut_off(leader, seconds)

    def _stop(self, host: SimAgent | SimCandidate, seconds: float) -> None:
        process = host.process
        if process.stopped or process.dead:
            return
        process.stopped = True
        self._world.store.falter(process)

        def go_on() -> None:
            self._clock.log("%s goes on", process.name)
            process.resume()
            self._world.store.recover(process)

        self._clock.after(seconds, go_on)

    def _cut_off(self, host: SimAgent | SimCandidate, seconds: float) -> None:
        process = host.process
        self._world.store.cut_off(process)
        self._clock.after(seconds, self._world.store.reconnect, process)

    def _store_answers(self) -> None:
        self._clock.log("the store answers again")
        self._world.store.answer_again()
