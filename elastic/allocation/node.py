"""The processes on one node of an allocation.

Every node runs an agent. The first few nodes, called servers, also run a controller and a member of
the job's private etcd.

Slurm signals all nodes of a job, so under Slurm a signal saves a checkpoint and ends the job.
Elsewhere, and in the job of a single node, a signal may be meant for one node, so that node drains.
Controllers ignore signals. etcd cannot ignore them, so it is restarted immediately.

A node that joins late runs no etcd, because an etcd member that has forgotten its Raft votes must
not vote again. So a launch ends when its etcd loses the quorum, or would lose it to a drain. Every
agent then writes its snapshots to disk, and the nodes meet again to start a new etcd.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections import ChainMap
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.events import Departure
from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.controller_node import ControllerNode
from everstep.elastic.allocation.launch_info import LaunchInfo
from everstep.elastic.allocation.launch_watch import LaunchWatch
from everstep.elastic.allocation.node_membership import NODES_LOST, End, NodeMembership
from everstep.elastic.allocation.node_rendezvous import StartFolder
from everstep.elastic.allocation.rejoining import leave_if_removed, until_replaced
from everstep.elastic.allocation.removals import ANSWER_SECONDS
from everstep.elastic.allocation.replacing import replace_lost_nodes
from everstep.elastic.allocation.slurm import follow_drains, report_broken
from everstep.elastic.allocation.slurm_job import SlurmJob
from everstep.elastic.allocation.slurm_stops import on_sigterm, stop_at_time_limit, stop_to_grow
from everstep.elastic.config.slurm import SlurmConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.controller.changes.draining import SIGNAL_SKEW_SECONDS
from everstep.elastic.launch.init_process import init_duties
from everstep.elastic.launch.installed_files import avoid_installed_files
from everstep.elastic.launch.job_end import END_SECONDS, wait_until_over
from everstep.elastic.launch.last_writes import LastWrites
from everstep.elastic.launch.process_keeper import ProcessKeeper, ProcessSpec
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.serve import joined_agent, reached, until_drained
from everstep.elastic.launch.signals import StopSignals, on_stop_signals
from everstep.elastic.launch.stored_job import (
    NoJob,
    Notify,
    claimed,
    is_stopped_by_user,
    latest_stop_request,
    read_agents,
    read_job,
    request_stop,
)
from everstep.elastic.leader.last_resort import LastResort
from everstep.elastic.linux.tasks import cancel
from everstep.elastic.linux.threads import Threads, in_thread
from everstep.elastic.protocol.keys import encode, key_of, start_key
from everstep.elastic.protocol.messages import Stop, StopRequested, StoreMessage
from everstep.elastic.run_files.own_errors import ErrorLog, keep_running
from everstep.elastic.store.port import AlreadyExists, Store, StoreUnavailable
from everstep.elastic.store.private_etcd import EtcdFailed, PrivateEtcd

LOOK_SECONDS = 1.0
READER_SECONDS = 70.0
"""The longest time that a controller waits for Prometheus to scrape its final metrics."""


@dataclass(frozen=True, slots=True)
class NodeWork:
    """The description of what one node of an allocation runs."""

    run: RunSpec
    allocation: Allocation
    folder: StartFolder
    membership: NodeMembership
    host: str
    store: StoreConfig
    slurm: SlurmConfig
    controller: tuple[str, ...]
    """The command line of this node's controller without --name, or empty if the node runs none."""
    is_private: bool
    """Whether the store is a private etcd that runs on nodes of the allocation."""
    is_late: bool
    etcd: PrivateEtcd | None
    """This node's member of the private etcd, if it runs one."""
    kube_node: str
    launch_info: LaunchInfo
    standing_requests: tuple[StoreMessage, ...]
    """The drains and the size that users had asked for in the job's previous etcd."""
    slurm_job: SlurmJob | None
    forecast: Callable[[int], float] | None
    """The job's throughput on a number of healthy nodes, if its loop's planner can tell."""
    may_meet_again: bool
    """Whether the job could resume from what it saves when it loses its etcd."""
    has_trained: Callable[[], bool]
    """Whether this launch has committed a step. It reads the run directory."""
    was_signaled: threading.Event
    """Set once this node has been told to exit, whatever the others do."""


@dataclass(frozen=True, slots=True)
class JobOver:
    """The end of a job, as its leader announced it."""

    stop: Stop
    by_user: bool
    """Whether `everstep stop` requested the end, so that the job must not be started again."""
    meets_again: bool
    """Whether the job has only stopped to be launched again, or to let an etcd member go."""


async def serve_node(work: NodeWork, notify: Notify) -> JobOver | End | None:
    """Run this node until the job is over or cannot continue in this allocation.

    Returns None if the node has left the job. Raises any error that prevents the node's agent,
    controller or etcd from joining.
    """
    avoid_installed_files()
    return await _Node(work, notify).run()


class _Node:
    def __init__(self, work: NodeWork, notify: Notify) -> None:
        self._work = work
        self._notify = notify
        self._job = work.run.job
        self._loop = asyncio.get_running_loop()
        self._result: asyncio.Future[JobOver | End | None] = self._loop.create_future()
        self._signal: asyncio.Future[str] = self._loop.create_future()
        self._stop_signals = StopSignals(self._asked, self._give_up)
        self._tasks: list[asyncio.Task[Any]] = []
        self._controller: asyncio.Task[None] | None = None
        self._serves_metrics = False
        self._etcd: asyncio.Task[None] | None = None
        self._held = AsyncExitStack()
        self._is_terminated = asyncio.Event()
        self._agent: Agent | None = None
        self._has_connected = False
        self._joined: asyncio.Future[Store] = self._loop.create_future()
        self._leaves_now = asyncio.Event()
        # Servers time out first, so that thousands of nodes do not all try to end the job.
        self._patience = work.run.health.spawn_timeout_seconds + (0 if work.controller else 20)
        members = work.membership.members if work.is_private else ()
        self._watch = LaunchWatch(
            self._job, work.folder, work.allocation.nodes, members, self._patience / 4
        )
        # A node that returns must not send heartbeats for an etcd that died with it.
        self._watch.has_store = not work.is_late
        self._meets_again = False
        self._meeting_key = f"{start_key(self._job)}/meet-again"
        self._last_writes = LastWrites(
            work.run.last_write_seconds, lambda: self._is_in_a_hurry, notify
        )

    async def run(self) -> JobOver | End | None:
        work = self._work
        on_stop_signals(self._signalled)
        self._follow_folder()
        async with init_duties(), self._held:
            if work.etcd is not None:
                self._held.push_async_callback(work.etcd.stop)
                self._etcd = self._start(self._serve_etcd(work.etcd))
            self._start(self._serve())
            self._start(self._leave_on_signal())
            try:
                await asyncio.wait([self._result])
                result = None if self._result.exception() else self._result.result()
                if isinstance(result, End) and result.meets_again:
                    await self._hand_over(result)
                    return result
                holds_snapshots = await self._save_snapshots()
                # An error is raised only now that the snapshots are safe.
                await self._result
                if holds_snapshots and isinstance(result, End):
                    remedy = f"Launch all nodes again to resume from {work.run.save}."
                    result = End(result.exit_code, f"{result.says} {remedy}", result.again)
                await self._last_writes.await_logs()
                if self._controller and self._serves_metrics and not self._is_in_a_hurry:
                    await asyncio.wait([self._controller], timeout=READER_SECONDS)
                return result
            finally:
                self._watch.close()
                await cancel(*self._tasks)

    @property
    def _is_in_a_hurry(self) -> bool:
        """Whether there is no time to wait for storage, or for the last scrape of the metrics."""
        slurm_job = self._work.slurm_job
        is_late = slurm_job is not None and slurm_job.limit.left < 3 * READER_SECONDS
        return is_late or self._signal.done() or self._meets_again

    async def _serve(self) -> None:
        work = self._work
        run = self._work.run
        keeper = self._start_controller() if work.controller else None
        lost = self._start(self._give_up_connecting())
        opening = reached(work.store, run.logs / "etcd.log", self._tell_of_wait)
        store = await self._held.enter_async_context(opening)
        self._has_connected = True
        await self._await_start(store)
        lost.cancel()
        self._watch.has_store = True
        over = self._start(wait_until_over(store, self._job))
        self._start_watching(store)
        if work.slurm_job is not None:
            self._start_side_job("Watching for a successor", partial(self._leave_if_taken, store))
        if keeper is not None:
            self._admit_controller(keeper, store)
        node = work.allocation.node
        async with joined_agent(
            run, store, node, work.host, self._notify, work.kube_node
        ) as joined:
            agent, metrics = joined
            self._agent = agent
            self._joined.set_result(store)
            if work.allocation.is_slurm and work.slurm.report_broken:
                report = partial(report_broken, agent, work.allocation.node_name, LOOK_SECONDS)
                self._start_side_job("Reporting failed GPUs to Slurm", report)
            departure = await agent.run(partial(self._before_rejoining, agent))
            is_over = departure in (Departure.JOB_OVER, Departure.SAVED)
            if is_over and run.metrics.agent_port:
                await self._ask_if_member_leaves(store)
                is_relaunched = agent.stop is not None and agent.stop.relaunch is not None
                metrics.job_is_over = not (self._is_in_a_hurry or is_relaunched)
        # The server of the metrics has taken over the signals.
        on_stop_signals(self._signalled)
        if not is_over and work.controller:
            # Other nodes may have received the signal too, and need a leader and etcd to save.
            drained = self._start(until_drained(store, self._job))
            await asyncio.wait([over, drained], return_when=asyncio.FIRST_COMPLETED)
        if not is_over and not over.done():
            self._end(None)
            return
        by_user = False
        try:
            # Wait for the leader to write the last files. Other nodes outwait the servers.
            async with asyncio.timeout(END_SECONDS if work.controller else 2 * END_SECONDS):
                by_user = await is_stopped_by_user(store, self._job)
                await self._ask_if_member_leaves(store)
                while not work.controller or (await read_job(store, self._job))[0].is_held:
                    await asyncio.sleep(LOOK_SECONDS / 4)
        except TimeoutError:
            await self._last_writes.await_journal(store, run)
        except NoJob:
            pass
        # The first node prints the job's output, so it gets to report the end first.
        await asyncio.sleep(2 * LOOK_SECONDS if node else 0.0)
        stop = await over
        self._meets_again |= stop.relaunch is not None
        was_stopped = stop.outcome in ("saved", "interrupted") and not by_user
        self._end(JobOver(stop, by_user, meets_again=self._meets_again and was_stopped))

    def _tell_of_wait(self, sentence: str) -> None:
        why = self._why_unconnected
        self._notify(f"{why} Still waiting for etcd." if why else sentence)

    async def _give_up_connecting(self) -> None:
        work = self._work
        await asyncio.sleep(self._patience)
        why = self._why_unconnected
        if not why or work.is_late:
            self._lose_store()
        elif await in_thread(work.has_trained):
            # The others do well without this node, so only it leaves.
            raise StoreUnavailable(why)
        else:
            again = work.may_meet_again
            self._end(End(NODES_LOST, f"failed: {why}", meets_again=again, is_unconnected=True))

    @property
    def _why_unconnected(self) -> str:
        """What to say if the job's own etcd has never answered, unless it runs only here."""
        work = self._work
        others = [it for it in work.membership.members if it.node != work.allocation.node]
        if self._has_connected or not (work.is_private and others):
            return ""
        where = " or ".join(f"{member.name} ({member.host})" for member in others)
        return (
            f"{work.allocation.node_name} ({work.host}) cannot connect to the job's etcd on "
            f"{where}. Set cluster.network to an interface or subnet on which all ports are open "
            f"between the nodes, or see etcd's logs in {work.run.logs}."
        )

    async def _before_rejoining(self, agent: Agent) -> None:
        if self._work.slurm_job is not None:
            # An answer that comes later still counts.
            asking = self._start(leave_if_removed(self._work.slurm_job, agent, self._notify))
            await asyncio.wait([asking], timeout=ANSWER_SECONDS)

    async def _leave_if_taken(self, store: Store) -> None:
        """Leave if another host has this number, as when a node returns after its replacement."""
        allocation = self._work.allocation
        host = self._work.kube_node or allocation.node_name
        holder = await until_replaced(store, self._job, allocation.node, host, self._has_lease)
        self._notify(f"{host} leaves, because {holder.host} is now node{holder.node}.")
        self._give_up()

    def _has_lease(self) -> bool:
        return self._agent is not None and self._agent.has_lease

    async def _ask_if_member_leaves(self, store: Store) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(END_SECONDS):
                self._meets_again = await store.get(self._meeting_key) is not None

    async def _serve_etcd(self, etcd: PrivateEtcd) -> None:
        try:
            await etcd.serve(lambda how: self._notify(f"etcd exited ({how}). Restarting it."))
        except EtcdFailed as error:
            if not self._joined.done():
                raise
            self._notify(f"This node trains on without its member of etcd: {error}")

    async def _await_start(self, store: Store) -> None:
        """Wait until the keys of the job's earlier launches are deleted from the store.

        Raises OtherJob if an earlier launch is still running.
        """
        work = self._work
        run = self._work.run
        start = work.folder.start_mark(work.membership).encode()
        if work.allocation.node == work.membership.caller and not work.is_late:
            async with claimed(store, self._job, run.lease_seconds, self._notify):
                if run.restart is not None:
                    await run.restart.prepare(store, self._job)
                for request in work.standing_requests:
                    await store.put(key_of(self._job, request), encode(request))
                await store.put(start_key(self._job), start)
        while await store.get(start_key(self._job)) != start:
            await asyncio.sleep(LOOK_SECONDS / 4)

    def _start_controller(self) -> ProcessKeeper:
        work = self._work
        name = f"controller{work.allocation.node}"
        spec = ProcessSpec(name, (*work.controller, "--name", name))
        environment = ChainMap(work.launch_info.variables(), os.environ)
        keeper = ProcessKeeper(spec, work.run.logs, environment, starts_ahead=True)
        self._controller = self._start(keeper.run())
        return keeper

    def _admit_controller(self, keeper: ProcessKeeper, store: Store) -> None:
        work = self._work
        name = keeper.spec.name
        keeper.let_join(LastResort(store, self._job, name))
        self._serves_metrics = bool(work.run.metrics.port)
        if work.slurm_job is not None:
            names = {node_info.node: node_info.name for node_info in work.membership.node_infos}
            workers = work.run.shape.workers
            follow = partial(follow_drains, store, self._job, name, names, workers, work.slurm)
            self._start_side_job("Watching Slurm's drains", follow)
            own = ControllerNode(work.slurm_job, work.run, work.slurm, store, name, self._notify)
            self._start_side_job("Watching the time limit", partial(stop_at_time_limit, own))
            self._start_side_job("Replacing lost nodes", partial(replace_lost_nodes, own))
            if not work.allocation.is_single:
                watch = partial(on_sigterm, own, self._is_terminated)
                self._start_side_job("Watching the batch script", watch)
            if work.forecast is not None:
                grow = partial(stop_to_grow, own, work.has_trained, work.forecast)
                self._start_side_job("Watching the nodes", grow)

    # Signals.

    @property
    def _is_under_slurm(self) -> bool:
        return self._work.allocation.is_slurm or self._work.allocation.is_array_task

    @property
    def _is_signaled_with_all(self) -> bool:
        return self._work.allocation.is_slurm and not self._work.allocation.is_single

    def _signalled(self, number: int) -> None:
        work = self._work
        if work.etcd is not None and self._is_under_slurm and number == signal.SIGTERM:
            # etcd received SIGTERM too, and would take seconds to shut down gracefully.
            work.etcd.send(signal.SIGKILL)
        self._stop_signals(number)

    def _asked(self, name: str) -> None:
        self._work.was_signaled.set()
        if name == "SIGTERM":
            self._is_terminated.set()
        if not self._signal.done():
            self._signal.set_result(name)

    def _give_up(self) -> None:
        self._leaves_now.set()
        self._end(None)

    async def _leave_on_signal(self) -> None:
        name = await asyncio.shield(self._signal)
        if self._agent is not None:
            self._agent.expect_end()
        leaving = self._start(self._leave(name))
        while not (await asyncio.wait([leaving], timeout=END_SECONDS))[0]:
            if await self._watch.is_store_lost(leaving):
                self._lose_store()
            if not leaving.done() and not self._is_signaled_with_all:
                self._end(None)
        if name != "SIGTERM" and leaving.result():
            # A warning may be followed by the real end before the checkpoint is complete.
            await self._is_terminated.wait()
            await self._ask_to_stop("SIGTERM")

    async def _leave(self, signal_name: str) -> bool:
        """Drain this node or ask the job to stop, and return whether it has asked."""
        work = self._work
        store = await asyncio.shield(self._joined)
        assert self._agent is not None
        # The first time limit in an array ends all its tasks, so that the next ones start together.
        is_time_limit = work.allocation.is_array_task and signal_name == "SIGUSR1"
        ends_job = self._is_signaled_with_all or is_time_limit
        if ends_job or not await self._may_leave(store) or await self._are_all_terminated(store):
            if work.allocation.is_single:
                # The main job may have been preempted too, and then launches nothing again.
                ends_job = await latest_stop_request(store, self._job) is not None
            await self._ask_to_stop(signal_name, meets_again=work.may_meet_again and not ends_job)
            return True
        if work.allocation.is_single and await self._is_indispensable(store):
            # A drain would end the job, which after a loss waits for the next single node.
            self._give_up()
        else:
            self._agent.drain()
        return False

    async def _is_indispensable(self, store: Store) -> bool:
        """Return whether the job trains on, and cannot do so without this node."""
        forecast = self._work.forecast
        if forecast is None or await latest_stop_request(store, self._job) is not None:
            return False
        others = len(await read_agents(store, self._job)) - 1
        return not await in_thread(forecast, others)

    async def _ask_to_stop(self, signal_name: str, *, meets_again: bool = False) -> None:
        work = self._work
        store = self._joined.result()
        assert self._agent is not None
        request = StopRequested.by_signal(work.allocation.node_name, signal_name, save=True)
        if request.is_urgent:
            self._agent.expect_kill()
        if meets_again:
            await store.put(self._meeting_key, b"%d" % work.allocation.node)
        await request_stop(store, self._job, request)
        self._notify(f"{request.reason}, and has asked the job to {work.run.at_stop}.")

    async def _are_all_terminated(self, store: Store) -> bool:
        """Wait for the other nodes' signals, which may take the job's own etcd with them."""
        # With an external etcd, every node drains.
        if not (self._work.is_private and self._is_terminated.is_set()):
            return False
        await asyncio.sleep(SIGNAL_SKEW_SECONDS)
        # A node that drains saves its snapshots even without a store.
        with suppress(TimeoutError, StoreUnavailable):
            async with asyncio.timeout(LOOK_SECONDS):
                request = await latest_stop_request(store, self._job)
                return request is not None and request.is_urgent
        return False

    async def _may_leave(self, store: Store) -> bool:
        work = self._work
        if work.etcd is None:
            return True
        try:
            # Only one member may leave. Two that are signaled together would still see each other.
            await store.create(f"{start_key(self._job)}/left", b"%d" % work.allocation.node)
        except AlreadyExists:
            return False
        return await work.etcd.others_have_quorum()

    # The end.

    async def _hand_over(self, end: End) -> None:
        """Stop acting for this launch, and save for the next one unless that has already begun."""
        folder = self._work.folder
        await cancel(*filter(None, (self._controller, self._etcd)))
        if self._work.etcd is not None:
            self._work.etcd.send(signal.SIGKILL)
        if self._agent is not None and not self._signal.done():
            self._agent.stop_training()
        # Without the run directory, nobody can tell. But a node that is about to die must not wait.
        asking = self._start(self._watch.is_superseded(self._work.run.checkpoint.timeout_seconds))
        await asyncio.wait([asking, self._signal], return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait([asking], timeout=LOOK_SECONDS)
        if asking.done() and asking.result():
            return
        self._held.enter_context(folder.saving())
        # The other nodes start to save as soon as they read this.
        Threads().submit(folder.decide, end)
        await self._save_snapshots()

    async def _save_snapshots(self) -> bool:
        """Save the agent's snapshots before it is canceled, and return whether it has any."""
        if self._agent is None or self._leaves_now.is_set():
            return False
        saving = self._start(self._agent.save_snapshots())
        superseded = self._start(self._watch.until_superseded())
        ends = [saving, superseded, self._start(self._leaves_now.wait())]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        return saving.done() and saving.result()

    def _follow_folder(self) -> None:
        follow = partial(
            self._watch.follow_folder,
            lambda end: self._loop.call_soon_threadsafe(self._end, end),
            ErrorLog(self._work.run.logs),
            self._is_calm,
            is_server=bool(self._work.controller),
        )
        # This thread is never joined, because the file system may hang.
        threading.Thread(target=follow, name="launch-watch", daemon=True).start()

    def _is_calm(self) -> bool:
        """Return whether the agent is at work and reaches etcd. Any thread may call this."""
        return self._has_lease() and not self._signal.done()

    def _start_watching(self, store: Store) -> None:
        work = self._work

        async def etcd() -> None:
            await self._watch.until_store_is_lost(store)
            self._lose_store()

        async def controllers() -> None:
            await self._watch.until_controllers_are_lost(store)
            self._lose("All nodes that ran a controller were lost.")

        async def majority() -> None:
            await self._watch.until_outnumbered(store, work.membership.nodes)
            name = work.allocation.node_name
            self._lose(f"{name} was cut off from the run directory and from most nodes.")

        async def isolation() -> None:
            while True:
                await self._watch.until_isolated(store)
                # This ends no launch, which may be doing well without this node.
                if self._agent is not None and not self._signal.done():
                    self._agent.stop_training()
                    self._notify(
                        f"{work.allocation.node_name} reaches neither etcd nor {work.run.run_dir}, "
                        "so it has killed its ranks. It rejoins the job when it can."
                    )
                await store.get(start_key(self._job))

        if work.is_private:
            self._start_side_job("Watching etcd", etcd)
        elif not work.controller:
            self._start_side_job("Watching the controllers", controllers)
        if work.is_private and work.may_meet_again:
            self._start_side_job("Watching for a partition", isolation)
            if work.controller:
                self._start_side_job("Counting the nodes", majority)

    def _lose_store(self) -> None:
        work = self._work
        names = ", ".join(member.name for member in work.membership.members)
        where = names if work.is_private else work.store.endpoints[0]
        what = f"The job's etcd on {where} is not responding. See the logs in {work.run.logs}."
        # A late node that has never reached etcd knows nothing about the job.
        is_witness = self._joined.done() or not work.is_late
        self._lose(what, may_meet=work.is_private and is_witness)

    def _lose(self, what: str, *, may_meet: bool = True) -> None:
        meets_again = may_meet and self._work.may_meet_again
        self._end(End(NODES_LOST, f"failed: {what}", meets_again=meets_again))

    def _end(self, result: JobOver | End | None) -> None:
        if not self._result.done():
            self._result.set_result(result)

    def _start_side_job(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        self._start(keep_running(name, work, self._work.run.logs))

    def _start(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        self._tasks.append(task := asyncio.create_task(coroutine))
        task.add_done_callback(partial(_pass_error, self._result))
        return task


def _pass_error(result: asyncio.Future[Any], task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) and not result.done():
        result.set_exception(error)
