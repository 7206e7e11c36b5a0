"""The `health` section: the timeouts and checks that detect failures.

Every timeout is declared here, and agents, workers and the controller receive them as a
`HealthConfig`. The package `health` may not import this module, so it lists the fields that it
reads in the protocols of `health.policy`.
"""

from __future__ import annotations

from typing import Literal, Self

from pydantic import Field, model_validator

from everstep.elastic.config.base import (
    LONGEST_SECONDS,
    SHORTEST_SECONDS,
    LeaseSeconds,
    Seconds,
    Settings,
    Text,
)
from everstep.health.policy import overdue_seconds

PAIRS = (
    ("heartbeat_timeout_seconds", 4.0, "heartbeat_seconds"),
    ("quiesce_timeout_seconds", 1.5, "rebuild_timeout_seconds"),
    ("progress_initial_seconds", 1.0, "progress_floor_seconds"),
    ("quarantine_max_seconds", 1.0, "quarantine_seconds"),
)
"""Pairs of durations, as (longer, ratio, shorter). If the user sets only one of a pair, the default
of the other is adjusted so that the longer is at least `ratio` times the shorter."""


class HealthConfig(Settings):
    """The timeouts and checks that detect failures. All times are in seconds."""

    # Importing Megatron and Transformer Engine from a shared file system takes minutes.
    spawn_timeout_seconds: Seconds = 600.0
    """Seconds that a new worker process may take to report that it is ready."""
    heartbeat_seconds: Seconds = 1.0
    """Seconds between a worker's heartbeats, which also carry its non-urgent reports."""
    # Compiling kernels and building data indexes hold the GIL.
    heartbeat_timeout_seconds: Seconds = 120.0
    """Seconds without a heartbeat after which a worker is killed as hung. The value must exceed two
    heartbeat intervals, and must be one interval more than the longest time for which the training
    thread holds the GIL. A rank that holds the GIL and uses the CPU counts as waiting and is not
    killed."""
    # Debuggers and profilers such as py-spy stop a process for a moment.
    stopped_timeout_seconds: Seconds = 10.0
    """Seconds that a worker may be stopped, by SIGSTOP or a debugger, before it is killed as hung.
    For a command without hooks, this applies to each of its processes."""
    silence_timeout_seconds: Seconds | None = None
    """Seconds without output from any rank after which a command without hooks is restarted as hung
    (docs/launchers.md). Allow for its start, saves and evaluations. If null, the job only warns,
    after ten minutes or health.progress_initial_seconds, whichever is shorter. A job with hooks
    ignores this setting, because it watches the steps.

    Only stdout and stderr count, so a hang goes unnoticed while some thread keeps printing. A
    suspension by Ctrl-Z or `scontrol suspend` does not count, but restarts a job on several nodes
    if it outlasts health.lease_seconds."""
    # Only a steady step has so little time, and not a rank that reads, writes or compiles.
    progress_floor_seconds: Seconds = 30.0
    """Lower bound of the hang timeout, in seconds. Each phase of a step, such as the forward pass,
    may always take this long, not counting waits for other workers. All workers may also wait for
    each other this long before the wait is aborted. A rank that reads data, writes files or
    compiles gets longer (docs/recovery.md)."""
    progress_factor: float = Field(default=5.0, ge=1, le=1000)
    """Multiplier of the hang timeout. Each phase of a step may take this many times its longest
    recent duration. A wait for other workers within the phase may take this many times its longest
    recent wait."""
    # A large job starts slowly, as it builds data indexes, loads a checkpoint and compiles.
    progress_initial_seconds: Seconds = 3600.0
    """Hang timeout, in seconds, for a phase whose duration has not been measured yet. It applies
    during each reconfiguration and the first step after it, to saves, and to kernel compilation. It
    also applies to the start, the first two steps, the first evaluation and CUDA graph capture, but
    a collective still ends at its own timeout (docs/recovery.md)."""
    data_timeout_seconds: Seconds = 600.0
    """Seconds that a rank may wait for its data loader. It is killed after this time plus
    health.progress_floor_seconds, unless a file system hangs. The first two steps after a start,
    and evaluations, get at least health.progress_initial_seconds (docs/recovery.md)."""
    spawn_attempts: int = Field(default=3, ge=1, le=1000)
    """Number of consecutive worker processes that may fail to start on a GPU before the job stops
    waiting for it. The GPU is then tried again after pauses that double from 2 s to 10 minutes."""
    # Renewals share the network with snapshots, and a node that is dropped restarts all ranks.
    lease_seconds: LeaseSeconds = 15.0
    """Seconds after an agent's last lease renewal at which its node counts as lost. One that
    still answers the controller gets as long again. etcd rounds the value up to whole seconds, and
    to at least two."""
    # A node that leaves waits for a step and its snapshot, or else for a checkpoint.
    drain_timeout_seconds: Seconds = 600.0
    """Seconds that a draining agent waits for other nodes to take over its work. After that it
    exits anyway, and the node counts as lost."""
    report_seconds: Seconds = 2.0
    """Seconds for which an agent batches non-urgent reports before it writes them to the store.
    Most of these reports announce completed steps. Two of the job's workers report their steps
    without this delay."""
    # Training needs no leader, and a new one must read the keys of every node.
    leader_lease_seconds: LeaseSeconds = 10.0
    """Seconds after the leading controller's last lease renewal at which a standby controller takes
    over."""
    agent_timeout_seconds: Seconds = 30.0
    """Seconds that an agent has to answer when workers have lost connections and no known failure
    explains the loss. After that, the job continues without the node until it rejoins. If most
    agents are silent, they get twenty times as long. A dead node is found sooner, by its lease."""
    # When one rank dies, thousands report a lost connection, and its own report may come last.
    corroboration_seconds: Seconds = 3.0
    """Seconds to wait for a report of the failure that broke a connection. Without a report, the
    process groups are rebuilt and no worker is removed. The job also counts as stalled once all
    nodes have reported for this long that their workers are waiting for others."""
    # A process that holds much GPU memory takes a while to end.
    quiesce_timeout_seconds: Seconds = 120.0
    """Seconds that the surviving workers may take to stop at a step boundary after a failure. A
    worker that takes longer is killed. The value must be longer than a step.

    A rank that tries to keep its process gets 30 seconds of this time, or less if the value is low.
    Each later stage of that recovery may take at least this long."""
    rebuild_timeout_seconds: Seconds = 10.0
    """Seconds that a recovery waits for a failed worker's replacement, to avoid moving its rank to
    another node."""
    collective_timeout_seconds: Seconds = 600.0
    """Seconds that are added to the time that the ranks get to pause for a planned restart.
    Collectives are limited by `--distributed-timeout-minutes` instead."""
    max_restarts: int = Field(default=0, ge=0, le=1_000_000)
    """Number of restarts that any error gets before it may halt the job, which `--max-restarts`
    sets. Many errors get more (docs/decisions.md)."""
    max_recoveries: int = Field(default=1000, ge=0, le=1_000_000)
    """Number of recoveries that a job may have after its start. One more halts it."""
    max_fruitless_recoveries: int = Field(default=20, ge=1, le=1_000_000)
    """Number of consecutive recoveries that may pass without completing (committing) a training
    step. One more halts the job, because the failure would most likely repeat. Errors of storage
    and the network are first waited out (docs/decisions.md)."""
    flap_window_seconds: Seconds = 600.0
    """A GPU that fails again within this many seconds of its return, or of the end of its
    quarantine, is quarantined (kept out of the job for a while). If it stays healthy for this long,
    its earlier failures are forgotten."""
    quarantine_seconds: Seconds = 60.0
    """Seconds for which a repeatedly failing GPU is first kept out of the job. Each further
    quarantine is twice as long."""
    quarantine_max_seconds: Seconds = 3600.0
    """Maximum number of seconds for which a quarantine keeps a failing GPU out of the job."""
    straggler_seconds: Seconds | None = 60.0
    """Seconds that a GPU may be slow before it is replaced by a spare or removed. This happens only
    if the job then gets faster by at least cluster.least_gain. If null, stragglers are never
    removed.

    A removed straggler may be tried again after ten times this long, and the wait doubles each
    further time."""

    probes: bool = True
    """Monitor the hardware of each node: the GPUs, their links and network cards, and the host.
    Only the job's GPUs are monitored, and ports and NVLinks that are down when the agent starts
    count as not connected. With false, health.extra_checks still run."""
    probe_seconds: Seconds = 5.0
    """Seconds between readings of a GPU, a network card or the host. Errors that the driver reports
    are seen immediately."""
    probe_timeout_seconds: Seconds = 30.0
    """Seconds that a hardware reading may take before the driver counts as unresponsive. Other
    probes continue in the meantime."""
    policy: Text | None = None
    """File whose rows override the built-in rules for hardware errors (docs/recovery.md). The file
    must exist on every node. An unknown name or severity is rejected before the job starts."""
    bad_nodes_file: Text | None = None
    """File in which jobs record the nodes whose hardware failed (docs/on-call.md). Later jobs
    keep these nodes as spares. If null, the variable EVERSTEP_BAD_NODES may name the file."""
    extra_checks: tuple[Text, ...] = ()
    """Your own node health checks, each as `package.module:callable`. The module must exist on
    every node. `GPUHealthCheck` of nvidia-resiliency-ext works unchanged.

    A check returns True or None if the node is healthy, and any other value marks all GPUs of the
    node as degraded. An exception only marks the probe as failing."""
    extra_check_seconds: Seconds = 60.0
    """Seconds between calls of each check in health.extra_checks."""
    burn_in: Literal["auto", "off", "quick", "long"] = "auto"
    """Memory tests and matmul tests (in train.dtype) that a GPU must pass before it joins the job.
    `quick` takes a second or two, and `long` takes a minute. `auto` means `quick` on GPUs and `off`
    on CPUs.

    Unless the value is `off`, a GPU that has failed before must pass the long tests. A GPU with a
    wrong result gets no worker until its agent restarts. If all of several GPUs fail the tests, the
    job warns and trains anyway."""

    @property
    def pause_timeout_seconds(self) -> float:
        """The time that workers may take to finish the current step and then stop."""
        return self.collective_timeout_seconds + self.quiesce_timeout_seconds

    @property
    def silent_seconds(self) -> float:
        """The time without output after which a rank without hooks counts as silent."""
        return self.silence_timeout_seconds or min(600.0, self.progress_initial_seconds)

    @property
    def leave_seconds(self) -> float:
        """The time in which a rank must leave its step and abort, in order to keep its process.

        There is time to kill it afterwards, even at the end of a long pause.
        """
        return min(30.0, self.quiesce_timeout_seconds * 2 / 3, self.pause_timeout_seconds / 4)

    @property
    def slow_user_code_seconds(self) -> float:
        """How long data loading may take before the worker reports the delay.

        The controller must get this report before the other workers time out.
        """
        others = min(self.collective_timeout_seconds, self.quiesce_timeout_seconds)
        return min(self.progress_floor_seconds, others / 3)

    @model_validator(mode="after")
    def _deadlines_fit_together(self) -> Self:
        for longer, ratio, shorter in PAIRS:
            least = min(ratio * getattr(self, shorter), LONGEST_SECONDS)
            self._follow(**{longer: max(getattr(self, longer), least)})
            most = max(getattr(self, longer) / ratio, SHORTEST_SECONDS)
            self._follow(**{shorter: min(getattr(self, shorter), most)})
        if self.quiesce_timeout_seconds <= self.rebuild_timeout_seconds:
            raise ValueError(
                f"health.quiesce_timeout_seconds: The value {self.quiesce_timeout_seconds:g} must "
                f"be above health.rebuild_timeout_seconds ({self.rebuild_timeout_seconds:g}). "
                "Otherwise, a worker that waits for a dead peer during a rebuild is killed as "
                "hung."
            )
        if self.heartbeat_timeout_seconds <= overdue_seconds(self):
            raise ValueError(
                f"health.heartbeat_timeout_seconds: The value {self.heartbeat_timeout_seconds:g} "
                f"must be above 2 x heartbeat_seconds ({overdue_seconds(self):g}). Otherwise, one "
                "late heartbeat would count as a failure."
            )
        if self.progress_initial_seconds < self.progress_floor_seconds:
            raise ValueError(
                f"health.progress_initial_seconds: The value {self.progress_initial_seconds:g} "
                f"must be at least progress_floor_seconds ({self.progress_floor_seconds:g}), "
                "because it applies before any duration has been measured."
            )
        if self.quarantine_max_seconds < self.quarantine_seconds:
            raise ValueError(
                f"health.quarantine_max_seconds: The value {self.quarantine_max_seconds:g} must be "
                f"at least quarantine_seconds ({self.quarantine_seconds:g})."
            )
        return self
