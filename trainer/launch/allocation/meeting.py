"""Checks a job on one node of an allocation, and agrees with the others on which nodes launch it.

Every node checks the job for itself, and reports its problems at the rendezvous, so that the user
gets a single message.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import socket
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from xxhash import xxh3_64_hexdigest

import everstep
from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.launch_watch import most_are_dead
from everstep.elastic.allocation.node_membership import (
    NODES_LOST,
    SAME_RUN_DIR,
    SERVERS,
    End,
    NodeInfo,
    NodeMembership,
    able_to_continue,
    halt_if_unconnected,
    has_majority,
    lacks_only_nodes,
    reachable,
    verdict,
    with_clock_problems,
    with_read_problems,
    without_unfit,
)
from everstep.elastic.allocation.node_rendezvous import StartFolder, current_start
from everstep.elastic.allocation.slurm import step_nodes
from everstep.elastic.allocation.slurm_job import SlurmJob
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.yaml_file import YamlRefused, read_yaml
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.agreed_settings import agreed_in, public
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.linux.addresses import interfaces, node_address, resolved, snapshot_hosts
from everstep.elastic.linux.file_systems import has_hard_links
from everstep.elastic.planning.choice import choose_on_nodes
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import FinishEntry
from everstep.elastic.protocol.keys import start_key
from everstep.elastic.protocol.messages import PROTOCOL
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.run_files.lines import read_backward, read_summary
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.store.etcd_members import EtcdMembers, check_programs, reserved_port
from everstep.elastic.store.job_address import JobAddress
from everstep.elastic.store.private_etcd import find_etcd
from everstep.health.node_signals import NodeState
from everstep.trainer.config.derived_settings import (
    relaunched,
    with_derived_of,
    with_earlier_correction,
)
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.reading.earlier_corrections import settings_that_hold
from everstep.trainer.launch.reading.early_settings import read_with_code
from everstep.trainer.launch.reading.job_code import join_allocation
from everstep.trainer.launch.starting.prepare import Prepared, prepare
from everstep.trainer.script import code_archive

SINFO_SECONDS = 15.0
"""The time between two questions to Slurm about the nodes that have not come yet."""
QUIET_SECONDS = 60.0
"""How long the nodes wait for others before one of them says so."""
MAX_FRUITLESS = 3
"""The number of launches in a row that may lose their etcd without having trained."""

ReadJob = Callable[[], tuple[RunConfig, tuple[Fault, ...]]]


class NoHardLinks(OSError):
    """The run directory is on a file system on which the nodes cannot meet."""


@dataclass(frozen=True, slots=True)
class Meeting:
    """The result of a rendezvous, for one node."""

    folder: StartFolder
    membership: NodeMembership
    info: NodeInfo
    job: Prepared | None
    """The job, unless the node has a problem."""
    tells: bool
    """Whether this node reports why the job does not start, if it does not."""
    reason: str = ""
    """Why the nodes have met again, if they have."""

    @property
    def is_late(self) -> bool:
        """Whether the launch was decided without this process."""
        own = self.info.node, self.info.ports
        return all((info.node, info.ports) != own for info in self.membership.node_infos)

    @property
    def host(self) -> str:
        """The address at which the others reach this node."""
        return reachable([self.info, *self.membership.node_infos])[0].host


class Rendezvous:
    """One node's side of the meetings in `run_dir`. Its methods raise OSError."""

    def __init__(
        self,
        allocation: Allocation,
        read_job: ReadJob,
        run_dir: Path,
        slurm: SlurmJob | None,
        watch: StartWatch,
    ) -> None:
        self._allocation = allocation
        # A later launch must have the same settings and code, whatever has been edited since.
        self._read_job = cache(partial(read_with_code, watch, read_job))
        self._watch = watch
        self._run_dir = run_dir
        self._slurm = slurm
        self._asked_at = math.inf
        self._info: NodeInfo
        self._job: Prepared | None = None
        self._has_read_run = False
        self._is_relaunch = False
        self._corrected: Callable[[RunConfig], RunConfig]
        """What the ranks of the run's earlier launches have changed in the job that is read."""

    # The first launch of an allocation.

    def meet(self, folder: StartFolder | None = None) -> Meeting:
        """Start a launch with the other nodes, or join the one that is running."""
        allocation = self._allocation
        folder = self._watch.read(partial(self._find_launch, folder))
        self._check(is_server=allocation.node < SERVERS)
        if end := self._already_done():
            membership = NodeMembership(allocation.name, 0, (self._info,), end)
            return Meeting(folder, membership, self._info, self._job, tells=not allocation.node)
        config = self._job.config if self._job else None
        seconds = (config.health if config else HealthConfig()).spawn_timeout_seconds
        seconds = self._within_limit((config and config.cluster.start_timeout_seconds) or seconds)
        # Each try offers the same ports, since the others may have decided with an earlier card.
        attend = partial(self._attend, folder, self._info, seconds)
        membership = self._watch.outlast(lambda: folder.read(NodeMembership) or attend())
        return self._meeting(folder, membership)

    def _attend(self, folder: StartFolder, info: NodeInfo, seconds: float) -> NodeMembership:
        allocation = self._allocation
        if self._job is not None:
            settings = public(agreed_in(self._job.run.payload))
            folder.show_settings(allocation, info.settings, settings)
        # The tasks of an array may still be queued.
        tell_at = math.inf if allocation.is_array_task else time.monotonic() + QUIET_SECONDS

        def suffice(infos: Sequence[NodeInfo]) -> bool:
            nonlocal tell_at
            if time.monotonic() >= tell_at and infos[0].node == allocation.node:
                tell_at = math.inf
                names = ", ".join(few(node.name for node in self._missing(infos)))
                self._watch.say(f"Still waiting for {names} in {self._run_dir}. {SAME_RUN_DIR}")
            return self._rest_is_down(infos)

        call = partial(self._decide, folder, f"in {self._run_dir} within {seconds:g} s")
        return folder.attend(allocation, info, seconds, call, suffice)

    def _find_launch(self, folder: StartFolder | None) -> StartFolder:
        """Return the launch to join or to begin, and adopt its code and derived settings."""
        folder = folder or current_start(self._run_dir, self._allocation)
        if folder.read_or_raise(NodeMembership) is None:
            # The first nodes always try, and so report a full quota before they read the script.
            check_hard_links(self._run_dir, even_if_known=self._allocation.node < SERVERS)
        elif self._job is None:
            # Reading the job may run the user's script.
            join_allocation(self._run_dir)
        if running := _running_settings(folder):
            self._corrected = partial(with_derived_of, settings=running)
        elif self._job is None:
            self._corrected = partial(
                with_earlier_correction, earlier=settings_that_hold(self._run_dir)
            )
        return folder

    def _decide(self, folder: StartFolder, where: str, infos: Sequence[NodeInfo]) -> NodeMembership:
        """Decide which nodes at the rendezvous form the job."""
        allocation = self._allocation
        self._read_run()
        infos = [
            replace(info, saved=self._saved) if info.node == allocation.node else info
            for info in infos
        ]
        infos = with_read_problems(with_clock_problems(infos))
        needed = None
        no_layout = ""
        may_be_fewer = False
        if self._job is not None:
            config = self._job.config
            may_be_fewer = self._may_be_fewer(config)
            if config.cluster.start_timeout_seconds is None:
                needed = -(-config.parallel.devices // config.cluster.devices_per_node)
            fit = sum(not info.problem for info in infos)
            if may_be_fewer and needed is not None and fit < needed:
                no_layout = _why_no_layout(self._job, fit)
                needed = needed if no_layout else fit
            infos = without_unfit(infos, allocation.nodes, needed)
        infos = reachable(infos)
        missing = self._missing(infos)
        end = verdict(infos, missing, needed, where, partial(folder.shown_settings, allocation))
        if end is not None and no_layout:
            end = replace(end, says=f"{end.says} It cannot shrink that far: {no_layout}.")
        if end is not None and lacks_only_nodes(infos, len(missing)):
            # A refused job fails for good, although Slurm or Kubernetes can replace these nodes.
            end = End(NODES_LOST, end.says, end.again)
        broken = {node.name for node in missing if not node.is_unreachable}
        if missing and self._watch.outage:
            # The others may still have the outage that this node had, or may have given up on it.
            broken.clear()
            if end is not None and not any(info.problem for info in infos):
                end = End(NODES_LOST, f"{end.says} The storage had an outage at this start.")
        broken |= {info.name for info in infos if info.problem}
        if self._slurm is not None and broken and not (end and end.is_final):
            self._slurm.note_broken(broken)
        return self._membership(folder, infos, end, may_be_fewer=may_be_fewer)

    def _may_be_fewer(self, config: RunConfig) -> bool:
        """Return whether the job may start below its full size.

        A new run on too few nodes is more likely a mistake, unless the user expects it.
        """
        is_expected = config.cluster.start_timeout_seconds is not None
        is_expected |= self._allocation.is_slurm and config.slurm.requeue_to_grow
        return self._saved >= 0 or is_expected

    def _missing(self, infos: Sequence[NodeInfo]) -> list[NodeState]:
        absent = sorted({*range(self._allocation.nodes)} - {info.node for info in infos})
        known = dict(enumerate(step_nodes(os.environ) if absent and self._slurm else ()))
        return [known.get(node, NodeState(f"node{node}")) for node in absent]

    def _rest_is_down(self, infos: Sequence[NodeInfo]) -> bool:
        """Return whether Slurm has given up on all nodes that have not come."""
        self._asked_at = min(self._asked_at, time.monotonic())
        if self._slurm is None or time.monotonic() < self._asked_at + SINFO_SECONDS:
            return False
        self._asked_at = time.monotonic()
        return all(node.is_unreachable for node in self._missing(infos))

    # After the loss of etcd, or at the request of the job.

    def meet_again(
        self, before: Meeting, end: End, fruitless: int, *, is_newcomer: bool
    ) -> Meeting:
        """Start a launch with the nodes that are left of one, which has come to this `end`.

        The latest `fruitless` launches have trained nothing. A newcomer came only after that end.
        """
        allocation = self._allocation
        self._is_relaunch = True
        if end.relaunch is not None:
            self._corrected = partial(relaunched, request=end.relaunch)
        if successor := before.folder.successor():
            return self.meet(successor)
        assert before.job is not None
        config = before.job.config
        folder = before.folder.following()
        with nullcontext() if is_newcomer else before.folder.kept_alive():
            if not is_newcomer:
                before.folder.sign_up(allocation.node)
            survivors = before.folder.survivors(allocation.nodes)
            if not survivors:
                return self.meet(folder)
            callers = survivors[:SERVERS]
            self._check(is_server=allocation.node in callers)
            why_not = partial(self._why_not_again, before, end, survivors)
            # Slurm returns no node unasked, and nobody expects one back that was told to leave.
            may_return = self._slurm is None and end.exit_code == NODES_LOST
            waits = may_return or config.cluster.return_timeout_seconds is not None
            overdue_at = time.monotonic() + config.health.spawn_timeout_seconds / 4

            def suffice(infos: Sequence[NodeInfo]) -> bool:
                have_come = {info.node for info in infos}.issuperset(survivors)
                if not have_come and time.monotonic() < overdue_at:
                    return self._rest_is_down(infos)
                return not (waits and why_not(infos))

            def decide(infos: Sequence[NodeInfo]) -> NodeMembership:
                why = why_not(infos)
                if fruitless >= MAX_FRUITLESS:
                    why = f"{fruitless} launches in a row have trained nothing"
                says = f"{end.says} The job must stop, because {why}. Its next launch resumes it."
                last = self._already_done() or (End(end.exit_code, says) if why else None)
                last = halt_if_unconnected(end, before.membership.nodes, infos) or last
                going_on = infos if last else reachable(able_to_continue(infos, survivors))
                proposal = self._membership(folder, going_on, last, may_be_fewer=True)
                return replace(proposal, has_met_again=True)

            seconds = config.cluster.return_timeout_seconds or config.health.spawn_timeout_seconds
            while True:
                membership = folder.attend(
                    allocation, self._info, self._within_limit(seconds), decide, suffice, callers
                )
                if membership.has_met_again or membership.end is None:
                    return self._meeting(folder, membership, end.cause)
                # A new node has taken the job for dead, and has been refused on its own.
                folder = folder.following()

    def _why_not_again(
        self, before: Meeting, end: End, survivors: Collection[int], infos: Sequence[NodeInfo]
    ) -> str:
        """Return why these nodes cannot continue the job, or "" if they can."""
        if self._job is None or self._allocation.node not in survivors:
            return self._info.problem or "the nodes that had saved it are gone"
        nodes = self._allocation.nodes
        if self._slurm and self._slurm.limit.is_near(self._job.config.checkpoint.grace_seconds):
            return "the allocation is close to its time limit"
        present = {info.node for info in able_to_continue(infos, survivors)}
        if self._slurm and self._slurm.can_requeue:
            # A minority is better off in a new allocation.
            has_quorum = 2 * len(present) > nodes
        else:
            # Any number of nodes will do if the earlier launch has stopped for certain.
            has_quorum = (
                has_majority(present, nodes, before.membership.nodes)
                or end.exit_code != NODES_LOST
                or asyncio.run(most_are_dead(before.membership.members))
            )
        if not has_quorum:
            return f"it has {len(present)} of its {nodes} nodes left, and needs a majority"
        return _why_no_layout(self._job, len(present))

    # Both.

    def _within_limit(self, seconds: float) -> float:
        """Shorten a wait, since Slurm does not requeue a job that runs into its time limit."""
        return min(seconds, max(0.0, self._slurm.limit.left / 2)) if self._slurm else seconds

    def _membership(
        self, folder: StartFolder, infos: Sequence[NodeInfo], end: End | None, *, may_be_fewer: bool
    ) -> NodeMembership:
        """Return this node's proposal for the launch, and create etcd's TLS certificate for it."""
        name = self._allocation.name
        membership = NodeMembership(name, self._allocation.node, tuple(infos), end, may_be_fewer)
        if end is not None or self._job is None:
            return membership
        config, run, _ = self._job
        store = config.store
        if not store.endpoints:
            members = etcd_members(folder, membership)
            members.make_certificate()
            store = members.access()
        address = JobAddress.of(run.job, store, run.lease_seconds).placed(str(folder.path))
        address = address.marked(start_key(run.job), folder.start_mark(membership))
        return replace(membership, address=replace(address, is_private=not config.store.endpoints))

    def _meeting(
        self, folder: StartFolder, membership: NodeMembership, reason: str = ""
    ) -> Meeting:
        allocation = self._allocation
        infos = membership.node_infos
        is_caller = membership.caller == allocation.node
        if is_caller:
            self._read_run()
        # Nodes that see a different directory refuse the job too, but only one may report that.
        is_stray = 2 * len(infos) <= allocation.nodes and infos[0].node > 0
        is_refused = membership.end is not None and membership.end.is_final
        tells = is_caller and not (is_stray and is_refused)
        if membership.end and any(it.is_single for it in infos if it.node == membership.caller):
            tells = not allocation.is_single and folder.claim_report()
        return Meeting(folder, membership, self._info, self._job, tells, reason)

    def _already_done(self) -> End | None:
        job = self._job
        if job is None or not job.found.is_done(job.config):
            return None
        says = f"completed: all {job.config.train.steps} iterations were already committed."
        return End(ExitCode.COMPLETED, says)

    @property
    def _saved(self) -> int:
        newest = self._job.found.newest if self._job else None
        return newest.step if newest else -1

    def _read_run(self) -> None:
        """Look at the saved run, on a node that has to decide because the first ones are absent."""
        if self._job is not None and not self._has_read_run:
            published = self._info
            self._check(is_server=True)
            self._info = replace(published, problem=self._info.problem)

    def _check(self, *, is_server: bool) -> None:
        """Check the job on this node, and prepare it unless the node has a problem."""
        allocation = self._allocation
        node = allocation.node
        version = f"{everstep.__version__} (protocol {PROTOCOL})"
        info = NodeInfo(node, allocation.node_name, version, is_single=allocation.is_single)
        self._has_read_run = is_server
        try:
            if allocation.problem:
                raise ValueError(allocation.problem)
            config, faults = self._read_job()
            config = self._corrected(config)
            self._watch.seconds = config.checkpoint.timeout_seconds
            self._watch.also_needs(config.checkpoint.location)
            endpoints = config.store.endpoints
            peer = endpoints[0].rpartition(":")[0] if endpoints else _resolvable(allocation.peer)
            # The peer may be the node that was lost, whose name need not resolve any more.
            known = self._info.host if self._job else allocation.host
            host = known or node_address(config.cluster.network, peer, os.environ)
            # A wrong name is reported here, once for all nodes.
            snapshot_hosts(host, config.cluster.network, config.cluster.snapshot_network)
            reads_run = self._watch.read(partial(_may_be_done, self._run_dir))
            role = Role(
                range(node, node + 1),
                host,
                is_server,
                is_relaunch=self._is_relaunch,
                reads_run=reads_run,
            )
            self._job = self._watch.read(partial(prepare, config, faults, self._run_dir, role))
            if not endpoints:
                find_etcd()
                check_programs()
            address = resolved(host)
            self._info = replace(
                info,
                is_unread=bool(config.megatron.why_no_hooks or code_archive.is_guessed()),
                host=address,
                addresses=tuple(interfaces()),
                ports=(reserved_port(address), reserved_port(address)),
                saved=self._saved,
                settings=xxh3_64_hexdigest(json.dumps(agreed_in(self._job.run.payload)).encode()),
            )
        except (ValueError, OSError) as error:
            if outage := self._watch.outage_in(error):
                # That is no reason to refuse the job, or to blame this node.
                raise outage from None
            self._info = replace(info, problem=str(error))
            self._job = None


def check_hard_links(run_dir: Path, *, even_if_known: bool = False) -> None:
    """Raise NoHardLinks or another OSError if nodes cannot meet in `run_dir`."""
    # Thousands of nodes would queue for one directory, to learn what an earlier launch has shown.
    is_known = (run_dir / "allocations/1/roll.json").exists()
    if (even_if_known or not is_known) and not has_hard_links(run_dir / "allocations"):
        raise NoHardLinks


def job_file(folder: StartFolder, node: int) -> Path:
    """Return the job file of a node's controller in a launch."""
    return folder.path / f"job{node}.yaml"


def _resolvable(peer: str) -> str:
    """Return `peer`, or else this host, since a pod has a DNS name only while it runs."""
    with suppress(socket.gaierror):
        socket.getaddrinfo(peer, 0)
        return peer
    return socket.gethostname()


def _running_settings(folder: StartFolder) -> Any:
    """Return the settings of the launch in `folder`, or None unless it has begun."""
    membership = folder.read(NodeMembership)
    for server in membership.servers if membership else ():
        with suppress(YamlRefused):
            return read_yaml(job_file(folder, server.node))
    return None


def _may_be_done(run_dir: Path) -> bool:
    """Return whether the run's last launch has completed, with or without a summary."""
    last = next(read_backward(run_dir / JOURNAL, JournalEntry), None)
    outcome = (
        last.outcome if isinstance(last, FinishEntry) else read_summary(run_dir).get("outcome")
    )
    return outcome == "completed"


def _why_no_layout(job: Prepared, nodes: int) -> str:
    forecast = choose_on_nodes(job.run.shape, nodes, job.run.cluster.devices_per_node)
    return forecast.reason if isinstance(forecast, NoPlan) else ""


def etcd_members(folder: StartFolder, membership: NodeMembership) -> EtcdMembers:
    """Return the addresses and the certificate of a launch's own etcd."""
    places = {info.node: (info.host, info.ports[0], info.ports[1]) for info in membership.members}
    # Each node that proposes a membership creates a certificate. Only the winner's is used.
    name = xxh3_64_hexdigest(f"{membership.allocation} {membership.caller}".encode())
    return EtcdMembers(places, folder.path / f"etcd-{name}.pem")
