"""Notices that the journal's listeners receive, but that are never written to the journal."""

from everstep.elastic.protocol.journal.entry import JournalEntry


class LauncherNotice(JournalEntry, frozen=True, kw_only=True, tag="launcher"):
    """The launcher has a message for the user."""

    says: str
    """The launcher's message for the user."""


class FilesWaitNotice(JournalEntry, frozen=True, kw_only=True, tag="files_wait"):
    """The run's files cannot be written, so their lines are buffered in memory."""

    problem: str
    """The error that prevents writing the run's files."""
    lines: int
    """The number of buffered lines."""


class TrainedNotice(JournalEntry, frozen=True, kw_only=True, tag="trained"):
    """A step between two snapshots ended at the time `at`. The fields are as in steps.jsonl."""

    generation: int
    step: int
    loss: float | None
    grad_norm: float | None
    learning_rate: float | None
