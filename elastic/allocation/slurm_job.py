"""Follows a Slurm job's journal and partition, and acts on the rules in `requeues`.

The record that those rules need is in the run directory. The leader's node writes it while the job
runs, since a preemption may leave no time for that, and the node that reports the end does so last.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

import msgspec
from msgspec.structs import replace

from everstep.elastic.allocation import requeues, slurm
from everstep.elastic.allocation.removals import KILL_RETRY_SECONDS
from everstep.elastic.allocation.requeues import Partition, Requeue, RequeueRecord, Training
from everstep.elastic.allocation.single_jobs import SingleJobs
from everstep.elastic.allocation.single_nodes import SingleNodes
from everstep.elastic.allocation.time_limit import UNKNOWN, TimeLimit
from everstep.elastic.checkpoint.paths import BucketPath, path_of
from everstep.elastic.config.limits import LimitExceeded
from everstep.elastic.config.slurm import SlurmConfig
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.linux.file_systems import check_answers, outage_in
from everstep.elastic.protocol.bans import Source
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.run_files.bad_nodes import find_file, read_bad_nodes
from everstep.elastic.run_files.cached_stats import CachedStats, read_stats
from everstep.elastic.run_files.job_stats import Condition, JobStats
from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.store.job_clock import HostClocks, JobClock
from everstep.health.events import FaultKind, Severity

END_FILE = "EVERSTEP_END_FILE"
"""The environment variable with the file that receives the job's exit code, followed by `again` if
the job is to be requeued. A second line may have changes for `scontrol update`. A third says
`routine` if the next job of a chain may follow instead. srun's own exit code is that of its worst
task, and that task may have failed a week before the job ended."""
RESPAWN_SECONDS = 60.0
"""The time after a crash at which a GPU that has no new worker counts as broken."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AllocationOutcome:
    """What has come of an allocation."""

    has_saved: bool
    """Whether the run would now resume from a later iteration."""
    was_unlucky: bool
    """Whether it lost its etcd or nodes at the rendezvous, or its storage when it had to save."""
    has_journal: bool
    """Whether the journal's latest launch is this allocation's."""


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """The hosts of a launch, by what the journal says about them."""

    healthy: set[str]
    """The hosts whose GPUs can all train."""
    training: set[str]
    """Those that have a rank on every GPU, and no hardware warning."""
    broken: set[str]
    """The hosts with a failed, banned or degraded GPU."""
    silent: dict[str, float]
    """The hosts whose agent is gone, and since when. Whether these are broken is Slurm's to say."""


def node_health(stats: JobStats, gpus_per_node: int) -> NodeHealth:
    """Sort the hosts of the run's latest launch."""

    def host_of(gpu: str) -> str:
        return stats.history.hosts.get(gpu.partition("/")[0], "")

    silent = {}
    bans = (ban for ban in stats.bans if ban.source is not Source.QUARANTINE and not ban.is_guess)
    broken = {host_of(gpu) for ban in bans for gpu in ban.devices}
    for gpu, cause in stats.lost.items():
        if not isinstance(cause, FailureEntry):
            broken.add(host_of(gpu))
        elif cause.kind == FaultKind.NODE_LOST:
            silent[host_of(gpu)] = cause.at
        elif cause.severity != Severity.TRANSIENT or stats.last_at > cause.at + RESPAWN_SECONDS:
            broken.add(host_of(gpu))
    healthy = set(stats.history.hosts.values()) - broken - silent.keys()
    broken |= {host_of(gpu) for gpus in stats.degraded.values() for gpu in gpus}
    ranks = Counter(host_of(worker) for worker in stats.members.values() if worker)
    training = {host for host in healthy - broken if ranks[host] == gpus_per_node}
    return NodeHealth(healthy, training, broken - {""}, silent)


class SlurmJob:
    """This node's view of its Slurm job. All methods may block."""

    def __init__(self, environment: Mapping[str, str], run_dir: Path, clocks: HostClocks) -> None:
        self.limit = TimeLimit(environment, clocks)
        self.singles = SingleJobs(environment, run_dir)
        self.single_nodes: SingleNodes | None = None
        """What this node knows about those jobs, if it has a controller and may submit them."""
        self._environment = environment
        self._id = slurm.job_id(environment)
        self._nodes = int(environment["SLURM_STEP_NUM_NODES"])
        self._restarts = int(environment.get("SLURM_RESTART_COUNT", 0))
        self._run_dir = run_dir
        self._path = run_dir / "allocations" / "requeues.json"
        self._clock = JobClock(clocks, clocks.wall() - clocks.monotonic())
        self._asked_at = -math.inf
        self._pays_since = math.inf
        self._start_seconds = 0.0
        self._back_at: dict[str, float] = {}
        """When each node that Slurm has removed from this allocation was first seen up again."""
        self._node_timeout = cache(slurm.node_timeout)

    @cached_property
    def can_requeue(self) -> bool:
        """Whether the batch script requeues the job on request, as far as this node can tell."""
        return END_FILE in self._environment and not slurm.forbids_requeue(self._id)

    def replaces_nodes(self, settings: SlurmConfig) -> bool:
        """Return whether the job asks Slurm for single nodes in place of those that it lacks."""
        return bool(settings.replace_nodes and settings.sinfo_seconds) and self.singles.are_possible

    def close_singles(self) -> None:
        """Cancel the pending jobs of single nodes, because the allocation is ending."""
        if self.singles.are_possible:
            self.singles.close()

    def is_scaled(self) -> bool:
        """Return whether `everstep scale` is in effect."""
        return read_stats(self._run_dir, self._clock.now()).asked is not None

    def bad_hosts(self, run: RunSpec) -> set[str]:
        """Return the hosts that this run or the site knows to be broken."""
        return set(self._with_site_file(self.record(), run).bad_hosts)

    @property
    def _hosts(self) -> frozenset[str]:
        # This is not cached, or one failure of scontrol would prevent all later growth.
        return frozenset(slurm.hosts_in(self._environment["SLURM_STEP_NODELIST"]))

    @cached_property
    def _reader(self) -> CachedStats:
        return CachedStats(self._run_dir)

    def warnings(self) -> Iterator[str]:
        """Yield what the batch script lacks for the job to survive. Call this on srun's node."""
        yield from slurm.missing_commands()
        yield from slurm.missing_options(self._environment)
        self.limit.refresh()
        if not self.limit.is_known:
            yield UNKNOWN

    def why_removed(self) -> str | None:
        """Return a sentence if Slurm has removed this node, or None if Slurm does not answer."""
        if self._environment.get(slurm.SINGLE_NODE):
            return ""
        name = self._environment["SLURMD_NODENAME"]
        status = slurm.job_status(self._environment)
        if status is None:
            return None
        if not status.has_removed(name):
            return ""
        return (
            f"{name} does not rejoin, because Slurm has removed it from the job and will kill it."
        )

    def record(self) -> RequeueRecord:
        """Read the run's record. One that is missing or unreadable counts as empty."""
        record = RequeueRecord()
        with suppress(OSError, msgspec.DecodeError):
            record = msgspec.json.decode(self._path.read_bytes(), type=RequeueRecord)
        job = self._environment["SLURM_JOB_ID"]
        return record.in_allocation(job, self._nodes, self._clock.now())

    def _store(self, record: RequeueRecord, *, excuses_outage: bool = False) -> bool:
        stamped = replace(record, restarts=self._restarts)
        try:
            replace_file(self._path, msgspec.json.encode(stamped, order="deterministic"))
        except OSError as error:
            _log.warning("Cannot write %s: %s.", self._path, error.strerror)
            return excuses_outage and outage_in(error) is not None and self._has_tries(record)
        return True

    def _has_tries(self, record: RequeueRecord) -> bool:
        """Return whether to requeue without storing `record`, as Slurm counts the starts too."""
        try:
            check_answers(self._run_dir)
        except OSError:
            # The record is unreadable, and the count alone may be that of months of training.
            return True
        return self._restarts - record.restarts < requeues.MAX_UNRECORDED

    def note_broken(self, hosts: set[str]) -> None:
        """Remember nodes that have failed the rendezvous."""
        self._store(self.record().with_health(hosts, set(), self._clock.now()))

    def _note_health(self, reader: CachedStats, gpus_per_node: int) -> tuple[JobStats, NodeHealth]:
        """Update the record from the journal, which must have reached this launch."""
        stats = reader.read(self._clock.now())
        health = node_health(stats, gpus_per_node)
        before = self.record()
        trains = _is_training(stats)
        training = health.training if trains else set()
        record = before.with_health(health.broken, training, self._clock.now())
        # The job may have grown and lost another GPU between two looks at the journal.
        if trains and stats.best_throughput > record.throughput:
            record = replace(record, attempts=0)
        if record != before or record.restarts != self._restarts:
            self._store(record)
        return stats, health

    def note_first_step(self) -> None:
        """Measure how long the job takes to start, unless an earlier launch has done so."""
        self._start_seconds = self._start_seconds or self.limit.used

    def look(self, run: RunSpec, settings: SlurmConfig, forecast: Callable[[int], float]) -> str:
        """Check on a job that has trained. Return why it should requeue now, or ""."""
        stats, health = self._note_health(self._reader, run.cluster.devices_per_node)
        if stats.waits_until:
            return self.why_not_wait(run)
        singles = self.single_nodes
        is_wanted = settings.requeue_to_grow or (singles is not None and singles.are_refused)
        may_grow = is_wanted and self.can_requeue and stats.asked is None
        is_short = stats.condition is Condition.DEGRADED and _is_training(stats)
        if not (may_grow and is_short and settings.sinfo_seconds and stats.plan):
            return ""
        record = self.record()
        if self.limit.used < max(record.backoff_seconds, self._asked_at + settings.sinfo_seconds):
            return ""
        self._asked_at = self.limit.used
        partition = slurm.read_partition(self._id, self._hosts)
        # The answer behind `can_requeue` may have been lost, or may have changed.
        if partition is None or slurm.forbids_requeue(self._id):
            return ""
        if self.expects_kill(partition):
            return ""
        if singles is not None:
            # Their jobs end with this allocation, and so free their nodes for the next.
            partition = dataclasses.replace(partition, held=partition.held | singles.hosts)
        for host in health.silent.keys() & partition.held & partition.up:
            if self._clock.now() < health.silent[host] + 2 * self._node_timeout():
                # Slurm may not have noticed yet that it is dead, and a requeue would wait for it.
                return ""
        job = Training(
            healthy=frozenset(health.healthy),
            throughput=stats.plan.throughput,
            start_seconds=self._start_seconds,
            horizon_seconds=self._horizon(run, stats),
        )
        known = self._with_site_file(record, run)
        reason = requeues.reason_to_grow(job, partition, known, forecast)
        # A node that has only just become idle is about to go to a pending single node.
        self._pays_since = min(self._pays_since, self._asked_at) if reason else math.inf
        if singles is not None and singles.spares_a_requeue(self._asked_at - self._pays_since):
            return ""
        if not reason or stats.saves.failed or not _is_writable(run.save):
            return ""
        attempt = replace(record, attempts=record.attempts + 1, throughput=job.throughput)
        # An attempt that is not counted would be repeated without a back-off.
        return reason if self._store(attempt) else ""

    def why_not_wait(self, run: RunSpec) -> str:
        """Return why to requeue a job that waits only because single nodes could come, or ""."""
        nodes = self.single_nodes
        if nodes is None or nodes.may_bring_gpus or run.shape.return_seconds is not None:
            return ""
        waits_until = self._reader.read(self._clock.now()).waits_until
        # A node that was cut off for a moment may register again.
        due_at = waits_until - run.health.spawn_timeout_seconds + run.health.lease_seconds
        is_due = waits_until and self._clock.now() > due_at and self.can_requeue
        return "too few GPUs are left to train, and no single node is coming" if is_due else ""

    def expects_kill(self, partition: Partition) -> bool:
        """Return whether Slurm may yet kill the job on a removed node that has just returned."""
        now = self.limit.used
        returned = (self._hosts - partition.held) & partition.up
        self._back_at = {host: self._back_at.get(host, now) for host in returned}
        return any(now < at + KILL_RETRY_SECONDS for at in self._back_at.values())

    def _horizon(self, run: RunSpec, stats: JobStats) -> float:
        until_limit = self.limit.left - self.limit.notice(run.checkpoint.grace_seconds)
        progress = stats.recent.progress(stats.updated.get("train.steps", run.shape.steps))
        until_done = (progress.seconds_left if progress else None) or 0.0
        return requeues.horizon(until_limit, until_done, run.shape.workers, self.limit.used)

    def _with_site_file(self, record: RequeueRecord, run: RunSpec) -> RequeueRecord:
        """Add the nodes on which any job has found a bad GPU (docs/on-call.md)."""
        listed = {}
        if path := find_file(run.health.bad_nodes_file):
            with suppress(OSError, LimitExceeded):
                listed = read_bad_nodes(path, self._clock.now(), lambda _: None)
        bad_hosts = {
            host: 0.0
            for host, failures in listed.items()
            if any(failure.kind != FaultKind.NODE_LOST for failure in failures)
        }
        return replace(record, bad_hosts=bad_hosts | record.bad_hosts)

    def requeue(
        self, run: RunSpec, settings: SlurmConfig, outcome: AllocationOutcome
    ) -> Requeue | None:
        """Return how to requeue a job that has ended, or None to give up."""
        gpus_per_node = run.cluster.devices_per_node
        needed = math.ceil(run.shape.workers / gpus_per_node)
        # Slurm does not hand out a node again that it has given up on, so that is progress too.
        has_progressed = outcome.has_saved or any(
            node.is_unreachable for node in slurm.step_nodes(self._environment)
        )
        could_not_train = not outcome.has_journal
        was_unlucky = outcome.was_unlucky
        if outcome.has_journal:
            # `look` may still be using its own reader.
            stats, health = self._note_health(CachedStats(self._run_dir), gpus_per_node)
            had_no_plan = stats.condition is Condition.HALTED and not stats.members
            could_not_train = had_no_plan or bool(stats.waits_until)
            lost_gpus = sum(map(len, stats.ready.values())) < self._nodes * gpus_per_node
            was_unlucky |= could_not_train and lost_gpus
            # A command without hooks saves unseen, and Slurm may not have noticed its loss yet.
            has_run = not stats.sees_steps and self.limit.used > run.health.spawn_timeout_seconds
            has_progressed |= has_run and could_not_train and bool(health.silent)
        is_small = settings.requeue_to_grow and self._nodes < needed
        was_too_small = is_small and could_not_train and not (has_progressed or was_unlucky)
        record = requeues.after_allocation(
            self.record(), has_progressed=has_progressed, may_do_better=was_unlucky or was_too_small
        )
        if record is None:
            return None
        changes = []
        if was_too_small:
            changes.append(f"NumNodes={needed}")
            record = replace(record, fewest_nodes=needed)
        known = self._with_site_file(record, run)
        has_work = known.bad_hosts or record.excluded
        if has_work and (partition := slurm.read_partition(self._id, self._hosts)):
            avoided = requeues.hosts_to_avoid(known, partition, needed)
            excluded = (partition.excluded - record.excluded) | avoided
            if excluded != partition.excluded:
                changes.append(f"ExcNodeList={','.join(sorted(excluded))}")
            # After a preemption, nobody makes the changes.
            record = replace(record, excluded=avoided | (record.excluded & partition.excluded))
        is_counted = self._store(record, excuses_outage=was_unlucky)
        return requeues.next_requeue(record, changes) if is_counted or has_progressed else None

    def count_unlucky_start(self) -> bool:
        """Return whether a start that has waited in vain for its storage gets another one."""
        record = requeues.after_allocation(self.record(), has_progressed=False, may_do_better=True)
        return record is not None and (self._store(record) or self._has_tries(record))

    def requeue_now(self, changes: Sequence[str]) -> bool:
        """Requeue the job in the batch script's place, and return whether Slurm has agreed."""
        return slurm.is_running(self._id) and slurm.requeue(self._id, changes)

    def requeue_if_script_was_killed(self) -> None:
        """Requeue a job that has got SIGTERM because Slurm has killed its removed first node."""
        status = slurm.job_status(self._environment)
        if status is not None and status.has_failed_with_script_node and self.can_requeue:
            slurm.requeue(self._id, [status.without_script_node])

    def requeue_before_timeout(self) -> None:
        """Requeue a job that is still saving at its limit, which would otherwise be its end."""
        # scancel moves the end time to the present, and Slurm would requeue a cancelled job too.
        if not (self.can_requeue and slurm.is_running(self._id)):
            return
        record = requeues.after_allocation(self.record(), has_progressed=False, may_do_better=True)
        if record is not None and self._store(record):
            slurm.requeue(self._id)


def _is_training(stats: JobStats) -> bool:
    """Return whether the latest plan is running, and has committed an iteration."""
    if stats.phase != "running" or stats.plan is None or stats.line is None:
        return False
    return bool(stats.line["generation"] == stats.plan.generation)


def _is_writable(folder: str) -> bool:
    if not folder:
        return False
    with suppress(OSError):
        if isinstance(path := path_of(folder), BucketPath):
            path.try_write()
            return True
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            return file.write(b"x") == 1
    return False
