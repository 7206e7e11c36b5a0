"""The `health` section of the configuration: how long to wait for what.

Every deadline is declared here, once; what reads it takes this object. Agents, workers and the
controller take it as `HealthConfig`. The package `health`, which may not import it, names what it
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
"""Of each pair the first has to be the longer one. If only one of both is given, the default of the
other follows it, so that the first is at least this many times the second."""


class HealthConfig(Settings):
    """How long the runtime waits before it calls something failed; all times in seconds."""

    spawn_timeout_seconds: Seconds = 120.0
    """Seconds a new worker process may take until it first reports itself ready."""
    heartbeat_seconds: Seconds = 1.0
    """Seconds between two heartbeats of a worker, which carry along reports that no process waits
    for."""
    heartbeat_timeout_seconds: Seconds = 4.0
    """Seconds of silence after which a worker is killed as hung; must be above two heartbeats, and
    longer by one than the training thread ever holds Python's lock."""
    stopped_timeout_seconds: Seconds = 0.5
    """Seconds a worker may be stopped (by SIGSTOP or a debugger) before it is killed as hung."""
    progress_floor_seconds: Seconds = 10.0
    """Seconds an activity of the training thread may always take, waits for other workers not
    counted; and that it may always wait for others, before a wait of all of the job's workers is
    ended."""
    progress_factor: float = Field(default=5.0, ge=1, le=1000)
    """An activity may take this many times the longest of its recent durations, and a wait in it
    this many times the longest of its recent waits."""
    progress_initial_seconds: Seconds = 120.0
    """Seconds an activity may take while no duration of it is known: in the first step after each
    change of generation, and during the change."""
    data_timeout_seconds: Seconds = 600.0
    """Seconds a worker may wait for the samples of a step. Then the read counts as an exception of
    the data set (docs/user-code.md)."""
    callback_timeout_seconds: Seconds = 600.0
    """Seconds a script's callback may take. Then it is interrupted by an exception."""
    spawn_attempts: int = Field(default=3, ge=1, le=1000)
    """Processes in a row that may fail on a device before they are ready; then the device is given
    up for the run."""
    lease_seconds: LeaseSeconds = 5.0
    """Seconds that an agent's record in the store outlives it; then its node counts as lost. Etcd
    rounds up to whole seconds, at least two."""
    drain_timeout_seconds: Seconds = 25.0
    """Seconds that a draining agent waits until its node's work is handed over; then it leaves
    anyway, and the node is lost. Kubernetes kills after 30 s."""
    report_seconds: Seconds = 2.0
    """Seconds for which an agent collects reports that no process waits for (mostly of committed
    steps, which two of the job's workers report at once) before it writes them to the store."""
    leader_lease_seconds: LeaseSeconds = 2.0
    """Seconds that the lease of the leading controller outlives it; then a standby takes over."""
    agent_timeout_seconds: Seconds = 0.5
    """Seconds an agent may take to answer for itself when peers lost connections and no failure
    explains it; one that does not is lost with its node."""
    corroboration_seconds: Seconds = 1.0
    """Seconds to wait for the failure behind a broken connection before the generation is rebuilt
    without a culprit. All nodes must have reported for as long that their workers wait for others,
    before that counts as a stall."""
    quiesce_timeout_seconds: Seconds = 45.0
    """Seconds the survivors of a failure may take to stop at a step boundary; must be longer than a
    step. A worker that takes longer is killed; keep it above collective_timeout_seconds, as gloo
    may not notice sooner that a message stopped midway."""
    rebuild_timeout_seconds: Seconds = 10.0
    """Seconds the members may take to build the communicators of a generation."""
    collective_timeout_seconds: Seconds = 30.0
    """Seconds one collective of a training step may take before it counts as hung."""
    max_recoveries: int = Field(default=1000, ge=0, le=1_000_000)
    """Generations after the first that one run may need; one more halts the job."""
    max_fruitless_recoveries: int = Field(default=20, ge=1, le=1_000_000)
    """Generations in a row that may pass without a committed step; one more halts the job, as
    whatever fails would fail again."""
    flap_window_seconds: Seconds = 600.0
    """A device that fails again this soon after its return, or after its quarantine, is
    quarantined; one that stays well for as long is forgiven."""
    quarantine_seconds: Seconds = 60.0
    """Seconds of the first quarantine; each further one is twice as long."""
    quarantine_max_seconds: Seconds = 3600.0
    """Seconds that no quarantine exceeds."""
    straggler_seconds: Seconds | None = 60.0
    """Seconds that a device may be slow before a spare takes its place, or its slot is vacated, if
    that makes the job faster by cluster.least_gain. null: never."""

    probes: bool = True
    """Watch the hardware of each node: devices, their links and network cards, and the host."""
    probe_seconds: Seconds = 5.0
    """Seconds between two readings of a device, a network card or the host. Errors that the driver
    reports are known at once."""
    probe_timeout_seconds: Seconds = 30.0
    """Seconds a reading may take; then its driver counts as silent. Other probes go on
    meanwhile."""
    policy: Text | None = None
    """File with rules that replace single rows of those about hardware trouble
    (docs/hardware.md)."""
    extra_checks: tuple[Text, ...] = ()
    """Further checks of a node, as package.module:callable; each returns whether the node is
    well."""
    extra_check_seconds: Seconds = 60.0
    """Seconds between two calls of an extra check."""
    burn_in: Literal["auto", "off", "quick", "long"] = "auto"
    """Checks that a device has to pass before its worker takes part: quick takes a second or two,
    long a minute. auto: quick on accelerators, and none on CPUs. One that failed before has to pass
    the long ones, unless this is off."""

    @property
    def pause_timeout_seconds(self) -> float:
        """How long the workers may take to stop where the step in flight is to be finished first:
        as long as a collective of it may take, and then as after a failure."""
        return self.collective_timeout_seconds + self.quiesce_timeout_seconds

    @property
    def slow_user_code_seconds(self) -> float:
        """After so long, a worker reports that it waits for data or runs a callback. The controller
        has to know before any deadline of the other workers passes."""
        others = min(self.collective_timeout_seconds, self.quiesce_timeout_seconds)
        return min(self.progress_floor_seconds, others / 3)

    @property
    def data_retry_seconds(self) -> float:
        """For so long a worker retries a read that raises OSError. Its peers wait in a collective
        meanwhile, which must not time out."""
        return self.collective_timeout_seconds * 2 / 3

    @model_validator(mode="after")
    def _deadlines_fit_together(self) -> Self:
        for longer, ratio, shorter in PAIRS:
            least = min(ratio * getattr(self, shorter), LONGEST_SECONDS)
            self._follow(**{longer: max(getattr(self, longer), least)})
            most = max(getattr(self, longer) / ratio, SHORTEST_SECONDS)
            self._follow(**{shorter: min(getattr(self, shorter), most)})
        if self.quiesce_timeout_seconds <= self.rebuild_timeout_seconds:
            raise ValueError(
                f"health.quiesce_timeout_seconds: {self.quiesce_timeout_seconds:g} must be above "
                f"health.rebuild_timeout_seconds ({self.rebuild_timeout_seconds:g}), or a survivor "
                "that waits for a dead peer in a rebuild is killed as silent"
            )
        if self.heartbeat_timeout_seconds <= overdue_seconds(self):
            raise ValueError(
                f"health.heartbeat_timeout_seconds: {self.heartbeat_timeout_seconds:g} must be "
                f"above 2 x heartbeat_seconds ({overdue_seconds(self):g}), or one late heartbeat "
                "would count as a failure"
            )
        if self.progress_initial_seconds < self.progress_floor_seconds:
            raise ValueError(
                f"health.progress_initial_seconds: {self.progress_initial_seconds:g} must be at "
                f"least progress_floor_seconds ({self.progress_floor_seconds:g}), as it applies "
                "while less is known"
            )
        if self.quarantine_max_seconds < self.quarantine_seconds:
            raise ValueError(
                f"health.quarantine_max_seconds: {self.quarantine_max_seconds:g} must be at least "
                f"quarantine_seconds ({self.quarantine_seconds:g})"
            )
        return self
