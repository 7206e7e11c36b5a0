"""Journal entries about checkpoints and snapshots."""

from msgspec import UNSET, UnsetType

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.own_files import OwnFiles


class CheckpointEntry(JournalEntry, frozen=True, kw_only=True, tag="checkpoint"):
    """A checkpoint is complete."""

    identified_by = ("step", "generation", "tier")

    step: int
    """The last step that the checkpoint includes."""
    generation: int
    """The recovery generation that saved the checkpoint."""
    tier: str = "shared"
    """Always `shared`."""
    bytes: int
    """The size of the checkpoint in bytes."""
    seconds: float | UnsetType = UNSET
    """The duration of the save. Absent if the active controller did not see the save begin."""
    blocked_seconds: float | UnsetType = UNSET
    """The time for which the save blocked training. The next step has it as `save_seconds` too,
    unless a failure comes between them."""
    replaces: tuple[int, ...] | UnsetType = UNSET
    """The earlier steps whose saves failed or were interrupted. This checkpoint is kept for as long
    as theirs would have been."""


class CheckpointGivenUpEntry(JournalEntry, frozen=True, kw_only=True, tag="checkpoint_given_up"):
    """A checkpoint save failed, timed out or was interrupted by a failure, and was abandoned."""

    identified_by = ("step", "generation", "tier", "failures")

    step: int | None
    """The step that was being saved, or null if no worker began to write."""
    generation: int
    """The recovery generation in which the save was attempted."""
    tier: str = "shared"
    """Always `shared`."""
    failures: int
    """The number of saves in a row that have failed."""
    reason: str
    """The reason why the save was abandoned."""


class CheckpointAlarmEntry(JournalEntry, frozen=True, kw_only=True, tag="checkpoint_alarm"):
    """`checkpoint.alarm_after` saves in a row have failed. Training continues."""

    tier: str = "shared"
    """Always `shared`."""
    failures: int
    """The number of saves in a row that have failed."""
    reason: str
    """The reason why the last save failed."""


class CheckpointLocationFailsEntry(
    JournalEntry, frozen=True, kw_only=True, tag="checkpoint_location_fails"
):
    """A listing of `--save` failed, and will be retried."""

    problem: str
    """The error message of the failed operation."""


class CheckpointRefusedEntry(JournalEntry, frozen=True, kw_only=True, tag="checkpoint_refused"):
    """A checkpoint is damaged or was deleted, so an older one is used."""

    identified_by = ("step", "generation", "tier")

    step: int
    """The step of the checkpoint."""
    generation: int
    """The recovery generation that saved the checkpoint."""
    tier: str = "shared"
    """`shared` for a checkpoint, or `local` for a snapshot on disk."""
    member: str | UnsetType = UNSET
    """The worker that could not load the checkpoint. Absent if the controller found the damage."""
    reason: str
    """The problem, with the file, chunk and tensor if they are known."""


class CheckpointUnreadableEntry(
    JournalEntry, frozen=True, kw_only=True, tag="checkpoint_unreadable"
):
    """A worker could not read a checkpoint or a snapshot on disk, so the job tries it again."""

    identified_by = ("generation",)

    step: int
    """The step of the checkpoint."""
    generation: int
    """The recovery generation that tried to load it."""
    member: str
    """The worker that could not read it."""
    reason: str
    """The error."""
    seconds: float
    """The time for which the job keeps trying before it halts."""


class SnapshotIntervalEntry(JournalEntry, frozen=True, kw_only=True, tag="snapshot_interval"):
    """The interval between in-memory snapshots changed."""

    step: int
    """The step from which the new snapshot interval applies."""
    steps: float
    """The average number of steps between two snapshots."""
    cause: str = "copying"
    """Why the interval is above 1: `copying` cannot keep up, host `memory` is short, or
    megatron.max_snapshot_overhead bounds the `overhead`, as its default `auto` does too."""
    avoided_overhead: float | UnsetType = UNSET
    """Present if `auto` risks up to ten minutes of work instead of two. It is the fraction that
    snapshots would otherwise add to the step time."""
    local_copies: int | UnsetType = UNSET
    """Present if the steps in between get copies without a backup. Each rank keeps so many."""


class SnapshotRequestedEntry(JournalEntry, frozen=True, kw_only=True, tag="snapshot_requested"):
    """The ranks were asked for a snapshot before the next one was due."""

    generation: int
    """The recovery generation of the ranks."""
    step: int
    """The last step that they were known to have finished."""
    reason: str
    """What puts the steps since the last snapshot at risk."""


class SnapshotCostEntry(JournalEntry, frozen=True, kw_only=True, tag="snapshot_cost"):
    """The ranks of a plan have committed their first snapshot, or its cost has changed."""

    identified_by = ("generation", "step")

    generation: int
    """The recovery generation of the ranks."""
    step: int
    """The step after which they reported the cost."""
    buffers: int
    """The number of snapshots that each rank keeps in host memory, without backups."""
    overhead: float | None
    """The fraction that snapshots add to the step time, or null until it is measured."""
    room: int | UnsetType = UNSET
    """The number of snapshots that each rank has host memory for, if that is above `buffers`."""


class NoSnapshotsEntry(JournalEntry, frozen=True, kw_only=True, tag="no_snapshots"):
    """The job takes no snapshots, so only Megatron's checkpoints survive a failure."""

    identified_by = ("generation", "reason")

    generation: int
    """The recovery generation in which snapshots turned out to be impossible."""
    reason: str
    """The reason why no snapshots are taken."""
    saves: bool
    """Whether the script saves checkpoints with `--save`."""


class OwnFilesEntry(JournalEntry, frozen=True, kw_only=True, tag="own_files"):
    """The ranks have found that the script saves files of its own, that it may, or that it does
    not."""

    identified_by = ("generation", "step", "own")

    generation: int
    """The recovery generation of the ranks."""
    step: int
    """The last step that they had finished."""
    own: OwnFiles
    """The files, and what follows from them."""

    def rules_out(self, generation: int, step: int) -> bool:
        """Return whether a snapshot is known to lack the state in these files."""
        return self.own.lacks_in_snapshots and (generation, step) <= (self.generation, self.step)


class SnapshotDamagedEntry(JournalEntry, frozen=True, kw_only=True, tag="snapshot_damaged"):
    """A node's copy of one rank's snapshot is damaged, and is not used."""

    node: int
    """The number of the node that holds the damaged copy."""
    step: int
    """The step of the snapshot."""
    rank: int
    """The rank that took the snapshot."""


class SnapshotWrittenEntry(JournalEntry, frozen=True, kw_only=True, tag="snapshot_written"):
    """The agents wrote a snapshot from memory to disk."""

    identified_by = ("generation", "step")

    generation: int
    """The recovery generation that took the snapshot."""
    step: int
    """The step of the snapshot."""
    folder: str
    """The directory that holds the snapshot."""


class SnapshotNotWrittenEntry(JournalEntry, frozen=True, kw_only=True, tag="snapshot_not_written"):
    """The agents could not write a snapshot from memory to disk."""

    generation: int
    """The recovery generation that took the snapshot."""
    step: int
    """The step of the snapshot."""
    folder: str
    """The directory that was to hold the snapshot."""
    reason: str
    """The reason why the write failed."""
