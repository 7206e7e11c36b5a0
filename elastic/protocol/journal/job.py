"""Journal entries about the lifecycle of a job, its files and its profiles."""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import UNSET, UnsetType

from everstep.elastic.protocol.journal.entry import JournalEntry


class StartEntry(JournalEntry, frozen=True, kw_only=True, tag="start"):
    """The job started for the first time in this run directory."""

    job: str = ""
    """The name of the job."""
    format: int = 1
    """The version of the journal's format."""
    workers: int = 0
    """The number of workers when all GPUs are present."""
    booted_at: float | UnsetType = UNSET
    """The boot time of the host whose clock provides the job's timestamps."""
    loop: str | UnsetType = UNSET
    """The value `megatron`."""
    obstacles: Mapping[str, str] | UnsetType = UNSET
    """Why the job has no `hooks`, `snapshots`, `fewer_replicas` or `reduced_tp`. The level of
    protection follows from these reasons."""
    code: Mapping[str, str] | UnsetType = UNSET
    """A digest of each of the user's source files, by file name."""
    command_digest: str | UnsetType = UNSET
    """A digest of the script's command and of the settings that decide its speed."""
    is_moe: bool | UnsetType = UNSET
    """True if the model is a mixture of experts."""


class RestartEntry(JournalEntry, frozen=True, kw_only=True, tag="restart"):
    """The job was started again in the same run directory."""

    format: int = 1
    """The version of the journal's format."""
    workers: int = 0
    """The number of workers when all GPUs are present."""
    booted_at: float | UnsetType = UNSET
    """The boot time of the host whose clock provides the job's timestamps."""
    loop: str | UnsetType = UNSET
    """The value `megatron`."""
    obstacles: Mapping[str, str] | UnsetType = UNSET
    """Why the job has no `hooks`, `snapshots`, `fewer_replicas` or `reduced_tp`. The level of
    protection follows from these reasons."""
    committed_steps: int | UnsetType = UNSET
    """The number of steps that the run had committed before this start."""
    trained_steps: int | UnsetType = UNSET
    """The number of steps that it is known to have finished, committed or not."""
    trained_at: float | UnsetType = UNSET
    """The time at which it finished the last of them, whose line this start may remove."""
    checkpoint: str | UnsetType | None = UNSET
    """The directory name of the checkpoint that the job resumes from, or null if there is none."""
    changed: Mapping[str, Any] | UnsetType = UNSET
    """The settings that changed since the last start, by their dotted names."""
    code: Mapping[str, str] | UnsetType = UNSET
    """A digest of each of the user's source files, by file name."""
    changed_code: Sequence[str] | UnsetType = UNSET
    """The user's source files that changed since the last start."""
    update: Mapping[str, Any] | UnsetType = UNSET
    """What still applies of earlier updates: `id`, `settings` and `replaced`, as in
    `update_applied`."""
    operating: Mapping[str, Any] | UnsetType = UNSET
    """What still applies of the operating settings in `settings_changed`."""
    reason: str | UnsetType = UNSET
    """Why the nodes started the job again by themselves, as after losing its etcd."""
    command_digest: str | UnsetType = UNSET
    """A digest of the script's command and of the settings that decide its speed."""
    is_moe: bool | UnsetType = UNSET
    """True if the model is a mixture of experts."""

    def end_of_previous(self, last_at: float) -> float:
        """Return when the launch before has ended, whose last line that is left has `last_at`."""
        return min(max(last_at, self.trained_at or 0.0), self.at)


class WorkersReadyEntry(JournalEntry, frozen=True, kw_only=True, tag="workers_ready"):
    """The set of ready workers on a node, or of its degraded GPUs, changed."""

    node: int
    """The number of the node whose ready workers changed."""
    ready: Sequence[str]
    """All workers that are ready on the node."""
    host: str | UnsetType = UNSET
    """The node's host name, or the name of its Kubernetes node."""
    gpus: Mapping[str, str] | UnsetType = UNSET
    """The UUIDs of the node's GPUs, except for those that an earlier entry has."""
    absent: Sequence[str] | UnsetType = UNSET
    """The devices for which the node had no GPU when its agent started."""
    degraded: Sequence[str] | UnsetType = UNSET
    """The GPUs that have hardware warnings, and are used only if the job has no others."""


class NvlinkDomainEntry(JournalEntry, frozen=True, kw_only=True, tag="nvlink_domain"):
    """A node is in an NVLink domain that may include other nodes, or has changed its domain."""

    identified_by = ("node", "number")

    node: int
    """The number of the node."""
    domain: str
    """The name of the domain, or empty if the node is now a domain of its own."""
    label_of: str
    """The Kubernetes node whose label gave the name, or empty if the node's workers did."""
    number: int
    """The count of the node's `nvlink_domain` entries since the job's last start."""


class StillRunningEntry(JournalEntry, frozen=True, kw_only=True, tag="still_running"):
    """A command whose steps everstep cannot see is still running. Written every five minutes."""

    generation: int
    """The generation that started the command."""


class ResumeArgumentsEntry(JournalEntry, frozen=True, kw_only=True, tag="resume_arguments"):
    """A command without hooks starts with megatron.resume_arguments."""

    generation: int
    """The generation that starts the command."""
    arguments: str
    """The added arguments, quoted as for a shell."""


class ResumeInDoubtEntry(JournalEntry, frozen=True, kw_only=True, tag="resume_in_doubt"):
    """A command without hooks may not resume from the last checkpoint that it began to save."""

    generation: int
    """The generation that starts the command."""
    reason: str
    """What is missing: megatron.resume_arguments, any checkpoint, or a part of the newest."""


class CommandSilentEntry(JournalEntry, frozen=True, kw_only=True, tag="command_silent"):
    """No rank of a command without hooks prints anything, and the job leaves it running."""

    generation: int
    """The generation that started the command."""
    seconds: float
    """For how long all ranks have been silent."""


class LateStartEntry(JournalEntry, frozen=True, kw_only=True, tag="late_start"):
    """Some workers were not ready in time, and the job starts with spares or with fewer GPUs."""

    reason: str
    """The GPUs that were late, and how the job starts without them."""


class TookOverEntry(JournalEntry, frozen=True, kw_only=True, tag="took_over"):
    """A controller became the leader of the running job, in place of another or after an error."""

    generation: int
    """The job's recovery generation when the new controller took over."""
    step: int
    """The step that was in progress."""


class ControllerErrorEntry(JournalEntry, frozen=True, kw_only=True, tag="controller_error"):
    """A controller raised an unexpected error, and stepped down. Healthy ranks train on.

    An error that recurs has entries for its 1st, 2nd, 4th, 8th... occurrence.
    """

    identified_by = ("controller", "raised_at")

    controller: str
    """The name of the controller."""
    raised_at: float
    """The time of the error. The entry is later if the next leader had to write it."""
    error: str
    """The error's type and message."""
    traceback: str
    """The error's traceback."""


class StoreOutageEntry(JournalEntry, frozen=True, kw_only=True, tag="store_outage"):
    """The key-value store answers again after an outage, which extended all deadlines."""

    seconds: float
    """The duration of the store's outage."""


class AgentsSilentEntry(JournalEntry, frozen=True, kw_only=True, tag="agents_silent"):
    """Most agents did not answer although their leases live, so the job waits and drops none."""

    silent: int
    """The number of agents that did not answer."""
    asked: int
    """The number of agents that were asked."""
    seconds: float
    """The additional time that they get."""


class SnapshotAwaitedEntry(JournalEntry, frozen=True, kw_only=True, tag="snapshot_awaited"):
    """The job waits for absent nodes, because it would lose committed steps without them."""

    step: int
    """The last committed step."""
    nodes: Sequence[int]
    """The nodes that may still hold shards of its snapshot."""
    seconds: float
    """The longest wait, after which the job resumes from an older state."""


class HaltEntry(JournalEntry, frozen=True, kw_only=True, tag="halt"):
    """The job cannot continue. A `finish` entry follows."""

    reason: str
    """The reason why the job cannot continue."""


class FinishEntry(JournalEntry, frozen=True, kw_only=True, tag="finish"):
    """The job ended."""

    outcome: str
    """`completed`, `saved`, `halted`, `failed`, `interrupted`, `resume_to_disambiguate` or
    `failed_on_result_validation`."""
    reason: str
    """The reason why the job ended."""
    stopped_by: str | UnsetType | None = UNSET
    """`command` after `everstep stop`, `sigint` after Ctrl-C, or null."""
    unconfirmed: bool | UnsetType = UNSET
    """True if the ranks found other settings in the script, so that this launch trained nothing."""

    @property
    def is_by_user(self) -> bool:
        """Whether a user has asked the job to stop."""
        if self.stopped_by is UNSET:
            # Earlier releases say so only in these words.
            return "everstep stop was called" in self.reason or "received SIGINT" in self.reason
        return self.stopped_by is not None


class FilesWrittenLateEntry(JournalEntry, frozen=True, kw_only=True, tag="files_written_late"):
    """The run's files received the lines that were buffered while the disk was full or broken."""

    seconds: float
    """The time for which the run's files could not be written."""
    dropped_steps: int
    """The number of lines of steps.jsonl that were dropped because the buffer was full."""
    dropped_entries: int
    """The number of journal entries that were dropped because the buffer was full."""


class DamagedFileEntry(JournalEntry, frozen=True, kw_only=True, tag="damaged_file"):
    """A damaged line in one of the run's files was skipped."""

    identified_by = ("problem",)

    problem: str
    """A message that names the file, the line number and the damage."""


class NotifyFailedEntry(JournalEntry, frozen=True, kw_only=True, tag="notify_failed"):
    """`notify.command` has failed for one message. This entry may follow `finish`."""

    about: str
    """What the message was about."""
    problem: str
    """The exit code or the timeout, with the last line of the command's output."""

    def __str__(self) -> str:
        return f"notify.command failed for {self.about}: {self.problem}"


class WallClockSetEntry(JournalEntry, frozen=True, kw_only=True, tag="wall_clock_set"):
    """The wall clock on the active controller's host was changed during the job.

    Times in the run's files do not follow the change.
    """

    ahead_seconds: float
    """The seconds by which the wall clock is ahead of the times in the run's files. It is
    negative if the wall clock is behind."""


class ProfileEntry(JournalEntry, frozen=True, kw_only=True, tag="profile"):
    """A rank reached a new phase of recording a trace that `everstep profile` requested."""

    identified_by = ("id", "rank", "state")

    id: int
    """The number of the `everstep profile` request."""
    generation: int
    """The recovery generation in which the trace is recorded."""
    member: str
    """The worker that records the trace."""
    rank: int
    """The worker's rank."""
    state: str
    """The phase of the recording: `starting`, `recording`, `stopping`, `writing`, `written` or
    `failed`."""
    first_step: int
    """The first step of the trace."""
    steps: int
    """The number of steps in the trace."""
    host: str | UnsetType = UNSET
    """The host on which the trace was written."""
    path: str | UnsetType = UNSET
    """The path of the trace on `host`."""
    problem: str | UnsetType = UNSET
    """The reason why the profile failed, or the data that its trace lacks."""
