"""Journal entries about failures, hangs, stragglers and injected faults."""

from collections.abc import Mapping, Sequence

from msgspec import UNSET, Struct, UnsetType

from everstep.elastic.protocol.bans import Ban
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.health.formatting import counted, duration


class FailureEntry(JournalEntry, frozen=True, kw_only=True, tag="failure"):
    """A worker, a GPU or a node failed.

    A hardware failure has one entry, however many probes report it. A process that ends within 5
    s of an error of its GPU belongs to the same failure.
    """

    identified_by = ("id",)

    id: str
    """The identifier of the failure, which is unique within one start of the job."""
    kind: str
    """`process_exit`, `heartbeat_lost`, `hang`, `straggler`, `sdc` or `loss_anomaly`, or for
    hardware `xid`, `ecc`, `nvlink`, `thermal`, `nic_down`, `node_lost` or `host`."""
    severity: str
    """`transient` if the GPU can be used again at once, `degraded` if it is usable but impaired,
    or `fatal` if it is unusable until it is found healthy."""
    scope: str | UnsetType = UNSET
    """The extent of the failure: `process`, `device`, `link`, `node`, `domain` (all GPUs behind
    a switch) or `workload` (the program is at fault)."""
    device: str | None
    """The GPU or node that failed, or null if the program is at fault."""
    member: str | None
    """The worker process that ended, or null if none ended."""
    evidence: str
    """A description of what was observed."""
    signals: Sequence[str] | UnsetType = UNSET
    """The names of the hardware signals that showed the failure."""
    same_as: Sequence[str] | UnsetType = UNSET
    """The identifiers of earlier `failure` entries that turned out to be the same failure."""
    is_host_silent: bool | UnsetType = UNSET
    """True if a node was lost because its lease ended. The host of a dead agent still answers."""
    detected_at: float
    """The time at which the failure was detected."""
    fault: int | None
    """The number of the injected fault that caused the failure, or null."""
    fault_at: float | None
    """The time at which the injected fault fired, or null."""
    fault_phase: str | None
    """The phase of the step in which the injected fault fired, or null."""
    phase: str
    """The job's phase at the time of the failure: `quiescing` (stopping the workers), `rebuilding`,
    `resharding`, `resuming` or `running`."""
    at_step: int
    """The step that was in progress."""
    placed: bool
    """Whether the job lost a worker that it was using. It is false for a spare."""
    generation: int
    """The generation number of the latest plan, or 0 before the first plan."""
    log: Sequence[str] | UnsetType = UNSET
    """The lines of the worker's log that show the error."""
    host: str | UnsetType = UNSET
    """The host name or Kubernetes node of the GPU or node that failed."""
    gpu: str | UnsetType = UNSET
    """The UUID of the GPU that failed."""
    first_gpu: str | UnsetType = UNSET
    """The GPU whose error has taken the whole node, as XID 79 does."""
    worker_step: int | UnsetType = UNSET
    """The step that the worker's last heartbeat named. It may be ahead of `at_step`, because the
    controller hears of Megatron's iterations late."""


class AttemptFailedEntry(JournalEntry, frozen=True, kw_only=True, tag="attempt_failed"):
    """A plan failed with an error that software can cause. If the error repeats, the job tries
    other GPUs or another layout, waits, or halts."""

    identified_by = ("generation",)

    generation: int
    """The generation number of the plan."""
    step: int
    """The first step that was not committed. The ranks may be in the next."""
    kind: str
    """`memory`, `assert` (a device-side assert), `crash`, `hang`, `connection`, `exception`,
    `storage`, `mismatch` (of collectives) or `result` (a NaN)."""
    error: str
    """The error that came first, without those that it caused on other ranks."""
    member: str | None
    """The worker that reported the error, or null after a deadlock."""
    log: str | None
    """That worker's log in the run directory, or null."""
    detected_at: float
    """The time at which the error was detected."""
    devices: Sequence[str]
    """The GPUs that had this kind of error. None are listed if there are over 256."""
    gpus: int
    """The number of GPUs that the plan used."""
    missing_gpus: int
    """The number of GPUs that the plan lacked."""
    had_guests: bool
    """Whether the plan had a guest, which is a replica at reduced TP."""
    microbatch_group: int = 0
    """The plan's microbatch group in an interleaved pipeline, or 0 for the script's own."""


class RetryEntry(JournalEntry, frozen=True, kw_only=True, tag="retry"):
    """A job keeps failing, and retries after a pause or without a suspect."""

    generation: int
    """The generation number of the plan that failed."""
    reason: str
    """The error, and how often it came."""
    without: str | None
    """What the next plan does without, or null."""
    seconds: float
    """The length of the pause, or 0."""

    def __str__(self) -> str:
        if self.without:
            return f"The job does without {self.without} for now: {self.reason}"
        return f"The job tries again in {duration(self.seconds)}: {self.reason}"


class SnapshotNotLoadedEntry(JournalEntry, frozen=True, kw_only=True, tag="snapshot_not_loaded"):
    """The ranks keep failing to load a snapshot, so the job goes back to its checkpoint."""

    generation: int
    """The generation number of the last plan that tried."""
    step: int
    """The step after which the snapshot was taken."""
    resume_step: int
    """The first step after the checkpoint."""
    reason: str
    """The error, and how often it came."""

    def __str__(self) -> str:
        lost = self.step + 1 - self.resume_step
        text = f"The job goes back to its checkpoint of iteration {self.resume_step}"
        if lost <= 0:
            return f"{text}, which loses nothing, because {self.reason}"
        return (
            f"{text} and repeats {counted(lost, 'iteration')}, because {self.reason}. Once that "
            "checkpoint has loaded, the snapshot moves to everstep/skipped in --save."
        )


class PairTestStartedEntry(JournalEntry, frozen=True, kw_only=True, tag="pair_test_started"):
    """The nodes test their network, after repeated failures or before a banned node returns."""

    generation: int
    """The generation number of the plan before the test."""
    nodes: int
    """The number of nodes that take part, including spares."""

    def __str__(self) -> str:
        return f"Testing the network of {self.nodes} nodes in pairs"


class PairTestEntry(JournalEntry, frozen=True, kw_only=True, tag="pair_test"):
    """The nodes have tested their network in pairs."""

    generation: int
    """The generation number of the plan before the test."""
    outcome: str
    """`passed`, `bad_nodes`, `outage` (most pairs failed) or `inconclusive` (it did not run)."""
    bad_nodes: Mapping[str, str]
    """The error of each node that was broken or much slower with two partners."""
    rounds: int
    """The number of rounds."""
    seconds: float
    """The time that they took."""

    def __str__(self) -> str:
        found = {
            "passed": "all nodes passed",
            "bad_nodes": f"{', '.join(self.bad_nodes)} failed with two partners",
            "outage": "most pairs failed, so no single node is to blame",
        }.get(self.outcome, "it could not run on all nodes, see their workers' logs")
        took = f"{counted(self.rounds, 'round')} in {duration(self.seconds)}"
        return f"The network test took {took}: {found}"


class BansEntry(JournalEntry, frozen=True, kw_only=True, tag="bans"):
    """The things that a job does without have changed. A new leader repeats the entry."""

    bans: Sequence[Ban]
    """All bans that are now in force."""


class WorkerStack(Struct, frozen=True, kw_only=True):
    """The stack snapshot of one worker during a hang."""

    waits_in: str | None = None
    """Always null."""
    stack: Sequence[str]
    """The frames of the worker's Python stack."""


class HangEntry(JournalEntry, frozen=True, kw_only=True, tag="hang"):
    """Training hangs, and the workers that cause the hang were identified.

    The ranks of reduced-TP replicas are numbered after Megatron's ranks.
    """

    cause: str
    """The kind of hang. With `stuck`, a worker did not reach the collective and waits for nobody.
    With `silent`, a worker is stopped, or holds Python's GIL, in which case its log has its stacks.
    With `network`, all workers reached the collective, which may also mean a hung kernel. A second
    entry with `kernel` follows if aborting the collectives frees all of Megatron's ranks but one.
    """
    devices: Sequence[str]
    """The GPUs of the workers that are blamed for the hang."""
    step: int
    """The step that hangs."""
    reason: str
    """A description of the hang. It includes the findings of NCCL's flight recorder if that is
    enabled."""
    workers: Mapping[str, WorkerStack]
    """The stack snapshots of the blamed workers and of some that wait for them, by GPU."""


class StorageHangsEntry(JournalEntry, frozen=True, kw_only=True, tag="storage_hangs"):
    """Calls to a file system have stopped returning, or now hang on other nodes than before."""

    nodes: list[int]
    """All nodes on which they hang."""
    reason: str
    """Some of these nodes with their hosts, and what one of them waits for."""


class StorageAnswersEntry(JournalEntry, frozen=True, kw_only=True, tag="storage_answers"):
    """No node of the job waits for storage anymore."""

    seconds: float
    """For how long some node was known to."""


class StalledEntry(JournalEntry, frozen=True, kw_only=True, tag="stalled"):
    """All workers wait for each other, so the controller aborts their communicators.

    A recovery with a new plan follows.
    """

    identified_by = ("generation",)

    generation: int
    """The recovery generation in which the workers stalled."""
    reason: str
    """A description of the stall."""


class ConnectionLostEntry(JournalEntry, frozen=True, kw_only=True, tag="connection_lost"):
    """A worker lost its connection to another worker."""

    member: str
    """The worker that reported the lost connection."""
    detail: str
    """The error that the worker got."""


class BurnInIgnoredEntry(JournalEntry, frozen=True, kw_only=True, tag="burn_in_ignored"):
    """Every GPU failed the burn-in, so the test is taken to be wrong, and this launch skips it."""

    gpus: int
    """The number of GPUs that failed it."""
    reason: str
    """How it failed on one of them."""


class ProbeEntry(JournalEntry, frozen=True, kw_only=True, tag="probe"):
    """A hardware probe changed its state. A hung driver stops only the readings of its own GPUs."""

    node: int
    """The number of the node that the probe monitors."""
    probe: str
    """The name of the hardware probe."""
    state: str
    """The probe's new state: `well` (working), `failing`, or `absent` if the node has nothing for
    the probe to read."""
    reason: str
    """The reason for the probe's new state."""


class SignsDroppedEntry(JournalEntry, frozen=True, kw_only=True, tag="signs_dropped"):
    """A node dropped hardware events because it reached its rate limit.

    A node reports at most 40 transient hardware events an hour and 10 per GPU, as many that
    degrade GPUs, and all fatal ones. This entry follows 1, 10, 100 dropped events and so on.
    """

    node: int
    """The number of the node that dropped hardware events."""
    count: int
    """The number of hardware events dropped so far."""


class QuarantinedEntry(JournalEntry, frozen=True, kw_only=True, tag="quarantined"):
    """A GPU is not used for a while because it failed."""

    device: str
    """The GPU that is kept out of the job."""
    release_at: float
    """The time at which the GPU may be used again."""
    reason: str
    """The failures that led to the quarantine."""


class QuarantineOverEntry(JournalEntry, frozen=True, kw_only=True, tag="quarantine_over"):
    """A quarantined GPU may be used again."""

    device: str
    """The GPU that may be used again."""


class StragglerEntry(JournalEntry, frozen=True, kw_only=True, tag="straggler"):
    """A GPU became slower than its peers, or is as fast as its peers again."""

    identified_by = ("device", "step")

    device: str
    """The GPU that became slow or recovered."""
    step: int
    """The step in which the change in the GPU's speed was detected."""
    slowness: float
    """The GPU's compute time divided by that of its peers, or 1.0 if the GPU has recovered."""
    reason: str
    """A description of the change in speed, with the hardware's reason if there is one: heat, power
    cap, clock, PCIe, NVLink or network port."""
    host: str | UnsetType = UNSET
    """The GPU's host name or Kubernetes node."""
    gpu: str | UnsetType = UNSET
    """The GPU's UUID."""


class DeviceSpeedsEntry(JournalEntry, frozen=True, kw_only=True, tag="device_speeds"):
    """The periodic ranking of the slowest GPUs."""

    step: int
    """The step at which the GPUs were ranked by speed."""
    slowest: Mapping[str, float]
    """The compute time of each of the slowest GPUs divided by that of its peers, slowest first."""


class ForkServerLostEntry(JournalEntry, frozen=True, kw_only=True, tag="fork_server_lost"):
    """A node's fork server ended.

    Running workers continue, but the node cannot start new ones until it has a new fork server.
    """

    identified_by = ("node", "life", "number")

    node: int
    """The number of the node whose fork server ended."""
    life: int
    """The number of times that the node's agent has been started."""
    number: int
    """A number that distinguishes this fork server's exit from others under the same agent."""
    reason: str
    """A description of how the fork server ended."""


class ForkServerReadyEntry(JournalEntry, frozen=True, kw_only=True, tag="fork_server_ready"):
    """A node has a new fork server, and can start workers again."""

    node: int
    """The number of the node that has a new fork server."""


class PodTroubleEntry(JournalEntry, frozen=True, kw_only=True, tag="pod_trouble"):
    """A node has no agent because its Kubernetes pod is not running."""

    node: int
    """The number of the node whose pod is not running."""
    reason: str
    """The reason why the pod is not running, as Kubernetes gives it."""


class FaultInjectedEntry(JournalEntry, frozen=True, kw_only=True, tag="fault_injected"):
    """An injected fault fired. A fault of a whole node has an entry for each of its workers."""

    identified_by = ("fault", "member", "component")

    fault: int
    """The number of the injected fault."""
    member: str | UnsetType = UNSET
    """The worker in which the fault fired. Absent if `component` is given."""
    component: str | UnsetType = UNSET
    """The component of everstep, such as a controller, in which the fault fired. Absent if it fired
    in a worker."""
    step: int
    """The step in which the fault fired."""
    phase: str | UnsetType = UNSET
    """The phase of the step in which the fault fired in a worker."""
    fired_at: float
    """The time at which the fault fired."""


class FaultNotInjectedEntry(JournalEntry, frozen=True, kw_only=True, tag="fault_not_injected"):
    """The job ended before a fault of its faults file fired."""

    fault: int
    """The number of the fault that never fired."""


class FaultRefusedEntry(JournalEntry, frozen=True, kw_only=True, tag="fault_refused"):
    """A fault that was injected through the store was rejected, because the job was not started
    with it."""

    fault: int
    """The number of the rejected fault."""
    component: str
    """The component of everstep, such as a controller, that the fault was meant for."""


class FaultHealedEntry(JournalEntry, frozen=True, kw_only=True, tag="fault_healed"):
    """`everstep inject RUN heal` ended an injected fault, so its GPUs may be used again."""

    fault: int
    """The number of the injected fault that was healed."""
