"""The specification of a run: what to run, on which devices, and where its files go.

One specification describes both an in-process run (`elastic.launch.local`) and a multi-process run
(`elastic.launch.serve`, `elastic.launch.processes`). Both therefore have the same controllers and
agents, which `make_candidate` and `node_spec` derive from it.
"""

from __future__ import annotations

import io
import os
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from msgspec import UNSET, structs, to_builtins

from everstep.elastic.agent.agent import AGENT_RESTARTS
from everstep.elastic.agent.processes import NodeSpec, WorkerMain
from everstep.elastic.agent.spawn import EarlyServer
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.cluster import ClusterConfig
from everstep.elastic.config.device_rules import load_rules
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.takeover import JobSnapshot
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.code import Code
from everstep.elastic.launch.restart import Restart
from everstep.elastic.leader.bad_node_log import BadNodeLog
from everstep.elastic.leader.candidate import Candidate
from everstep.elastic.leader.notifier import Notifier, NotifySpec
from everstep.elastic.leader.save_location import SaveLocation
from everstep.elastic.linux.addresses import snapshot_hosts
from everstep.elastic.planning.protection import Obstacles
from everstep.elastic.planning.shape.job_shape import JobShape, cluster_devices
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.entry import FORMAT, JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry, StragglerEntry
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.bad_nodes import find_file
from everstep.elastic.run_files.journal import Listener, Recorder
from everstep.elastic.run_files.lines import LineFile
from everstep.elastic.run_files.moved_dir import FollowedDir
from everstep.elastic.run_files.own_errors import ErrorLog
from everstep.elastic.run_files.run_dir import JOURNAL, put_secrets_aside, reopen
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.store.job_address import JobAddress
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.store.port import Store
from everstep.health.events import DeviceId


@dataclass(frozen=True, slots=True)
class RunSpec:
    """The specification from which a run's controllers and agents are created."""

    job: str
    shape: JobShape
    cluster: ClusterConfig
    health: HealthConfig
    faults: tuple[Fault, ...]
    run_dir: Path
    worker_main: WorkerMain
    preload: tuple[str, ...]
    """The modules that workers need and that are slow to import."""
    payload: str
    inputs: Mapping[str, bytes] = field(default_factory=dict)
    """The files that the leader keeps in the run's directory, by name."""
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)
    rerun: RerunConfig = field(default_factory=RerunConfig)
    restart: Restart | None = None
    metrics: MetricsConfig = field(default_factory=MetricsConfig)
    kubernetes: KubernetesConfig = field(default_factory=KubernetesConfig)
    is_launched: bool = False
    """Whether everstep's launcher started this process."""
    may_be_cut: bool = False
    """Whether network partitions may be injected later."""
    code: Code | None = None
    """The user's script with its modules."""
    save: str = ""
    """The directory in which the script saves its own checkpoints (Megatron's --save), if any."""
    obstacles: Obstacles | None = None
    """What limits the level of protection, for the journal."""
    absent_gpus: int = 0
    """How many GPUs this host has fewer than cluster.devices_per_node."""
    file: bytes = b""
    """With --join, the settings of the job file (`elastic.launch.joining`)."""
    is_superseded: Callable[[], bool] = lambda: False
    """Whether a later launch has taken over the run directory, so that this one must not write."""
    secrets: frozenset[str] = field(default=frozenset(), repr=False)
    """The secrets in the job's settings and in the variables that its script sets."""
    address: JobAddress | None = None
    """Where other jobs can ask whether this one runs, if its etcd is reachable for them."""
    early_server: EarlyServer | None = None
    command_digest: str = ""
    """The journal has this and `is_moe`, to tell which steps should be equally fast."""
    is_moe: bool = False
    notify: NotifySpec | None = None

    @property
    def devices(self) -> tuple[DeviceId, ...]:
        """The devices that the job starts with, in order. Any beyond its world size are spares."""
        return cluster_devices(self.cluster.nodes, self.cluster.devices_per_node)

    @property
    def all_nodes(self) -> range:
        """The nodes of the job at its largest size."""
        return range(self.nodes_for(self.shape.most_replicas))

    def nodes_for(self, replicas: int) -> int:
        """Return the number of nodes that the job and its spares need for `replicas` replicas."""
        shape = self.shape
        return self.cluster.nodes_with((replicas - shape.replicas) * shape.tensor * shape.stages)

    @property
    def faults_left(self) -> tuple[Fault, ...]:
        """The faults that did not fire in an earlier run."""
        fired = self.restart.earlier.fired if self.restart is not None else ()
        return tuple(fault for fault in self.faults if fault.id not in fired)

    @property
    def may_save(self) -> bool:
        """Whether the job, or a command that is only restarted, may save when it is stopped."""
        return self.checkpoint.is_on or bool(self.obstacles and self.obstacles.hooks)

    @property
    def at_stop(self) -> str:
        """What the job does when it is stopped, as words that follow "it will"."""
        if self.checkpoint.is_on:
            return "save a checkpoint and exit"
        if self.may_save:
            return "send SIGTERM to its command, and exit once that has ended"
        return "exit"

    @property
    def lease_seconds(self) -> float:
        """The longest time by which a process's keys in the store outlive the process."""
        return max(self.health.lease_seconds, self.health.leader_lease_seconds)

    @property
    def last_write_seconds(self) -> float:
        """How long the job's end waits for storage that hangs."""
        return self.checkpoint.timeout_seconds

    def exit_seconds(self, outcome: str) -> float:
        """Return the extra time that agents may need to save, once the job has ended this way."""
        return self.checkpoint.timeout_seconds if self.save and outcome == "failed" else 0.0

    @property
    def logs(self) -> Path:
        """The directory with a log for every process of the run."""
        return self.run_dir / "logs"


def node_spec(run: RunSpec, node: int, host: str, clock: JobClock, kube_node: str = "") -> NodeSpec:
    """Return the specification for the agent of `node`, whose address is `host`."""
    networks = run.cluster.network, run.cluster.snapshot_network
    devices = tuple(DeviceId(node, index) for index in range(run.cluster.devices_per_node))
    present = len(devices) - run.absent_gpus
    return NodeSpec(
        job=run.job,
        node=node,
        host=host,
        devices=devices[:present],
        absent=devices[present:],
        health=run.health,
        faults=run.faults,
        logs=run.logs,
        worker_main=run.worker_main,
        payload=run.payload,
        clock=clock,
        started_at=clock.now(),
        rules=load_rules(run.health.policy),
        kube_node=kube_node,
        rack=rack_of(os.environ),
        host_name=kube_node or os.environ.get("SLURMD_NODENAME") or socket.gethostname(),
        save=run.save,
        save_seconds=run.checkpoint.timeout_seconds,
        snapshot_hosts=snapshot_hosts(host, *networks),
        names_snapshot_network=run.cluster.snapshot_network is not None,
        restarts=AGENT_RESTARTS,
        secrets=run.secrets,
    )


def rack_of(environment: Mapping[str, str]) -> str:
    """Return a node's rack from its environment variables, or an empty string if unknown."""
    # Slurm lists the switches from the top down, and the node last: "spine.leaf3.node17".
    switches = environment.get("SLURM_TOPOLOGY_ADDR", "").rpartition(".")[0]
    return environment.get("EVERSTEP_RACK") or switches.rpartition(".")[2]


def record_restart(run: RunSpec, clock: JobClock) -> RestartEntry:
    """Append the `restart` entry to the journal before there is a leader, and return it."""
    entry = _restart_entry(run, clock)
    with suppress(OSError):  # As with any other entry, a failed write does not stop the job.
        LineFile(run.run_dir / JOURNAL).append(encode_entry(put_secrets_aside(run.run_dir, entry)))
    return entry


def _restart_entry(run: RunSpec, clock: JobClock) -> RestartEntry:
    entry = run.restart.entry if run.restart is not None else RestartEntry()
    return structs.replace(entry, at=clock.now(), **_start_fields(run, clock))


def _start_fields(run: RunSpec, clock: JobClock) -> dict[str, Any]:
    """Return the fields that the `start` and `restart` journal entries have in common."""
    return {
        "format": FORMAT,
        "workers": len(run.devices),
        "booted_at": clock.booted_at,
        "loop": "megatron",
        "obstacles": UNSET if run.obstacles is None else to_builtins(run.obstacles),
        "command_digest": run.command_digest or UNSET,
        "is_moe": run.is_moe or UNSET,
    }


def make_candidate(
    run: RunSpec, store: Store, name: str, listener: Listener, clock: JobClock
) -> Candidate:
    """Create a controller that competes for leadership, and writes the run's files as leader."""
    checkpoint = run.checkpoint
    shape = run.shape
    bad_nodes = None
    if path := find_file(run.health.bad_nodes_file):
        bad_nodes = BadNodeLog(path, run.job, load_rules(run.health.policy))
        hosts = dict.fromkeys((*shape.bad_hosts, *bad_nodes.hosts(clock.now())))
        shape = replace(shape, bad_hosts=tuple(hosts))

    def make_controller(recorded: JobSnapshot, now: float) -> Controller:
        devices = cluster_devices(len(run.all_nodes), run.cluster.devices_per_node)
        return Controller(shape, devices, run.health, now, recorded, checkpoint, run.rerun)

    errors = ErrorLog(run.logs)
    notifier = Notifier(run.notify, store, run.job, clock.now)

    def open_files(plans: Mapping[int, Plan]) -> Recorder:
        def listen(entry: JournalEntry | StepLine) -> None:
            notifier.listen(entry)
            with errors.contained("Showing the job's progress"):
                listener(entry)
            if bad_nodes and isinstance(entry, FailureEntry | StragglerEntry):
                with errors.contained("Recording a bad node"):
                    bad_nodes.add(entry, recorder.journaled)

        def open_file(path: Path) -> io.RawIOBase:
            if run.is_superseded():
                raise PermissionError(f"A later launch has taken over {run.run_dir}.")
            return folder.open_file(path)

        folder = FollowedDir(run.run_dir)
        faults = tuple(fault.id for fault in run.faults)
        recorder = Recorder(run.run_dir, run.job, plans, listen, faults, run.inputs, open_file)
        if recorder.is_new:
            code = UNSET if run.code is None else run.code.digests
            started = StartEntry(job=run.job, code=code, **_start_fields(run, clock))
            recorder.add_entry(clock.now(), started)
        return recorder

    def open_recorder(controller: Controller) -> Recorder:
        recorder = open_files(controller.plans)
        if recorder.has_plan and not controller.plans:
            # The files contain a run that the store does not know, so the job was restarted.
            with suppress(OSError):
                reopen(run.run_dir)
            recorder.add_entry(clock.now(), _restart_entry(run, clock))
        return recorder

    lease_seconds = run.health.leader_lease_seconds
    return Candidate(
        store,
        run.job,
        name,
        lease_seconds,
        make_controller,
        open_recorder,
        clock,
        agent_lease_seconds=run.health.lease_seconds,
        save=SaveLocation(run.save) if run.save else None,
        faults=frozenset(fault.id for fault in run.faults),
        logs=run.logs,
        open_journal=lambda: open_files({}),
        last_write_seconds=run.last_write_seconds,
        notifier=notifier,
    )
