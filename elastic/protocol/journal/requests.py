"""Journal entries about requests to update, scale, roll back, save or drain a running job."""

from collections.abc import Mapping, Sequence
from typing import Any

from everstep.elastic.protocol.journal.entry import JournalEntry


class UserRequestEntry(JournalEntry, frozen=True, kw_only=True, tag="user_request"):
    """A user's command has reached the job. Later entries say what came of it."""

    identified_by = ("revision", "command", "subject")

    user: str
    """The user's name, as the command has reported it."""
    command: str
    """`stop`, `drain`, `drain --undo`, `scale`, `update`, `rollback`, `checkpoint save`, `profile`,
    `inject`, `inject heal` or `status --notify`."""
    subject: str
    """The drained node, the number of the fault, or the identifier of the request, if any."""
    revision: int
    """The request's revision in the key-value store, or 0 if the job was not running."""


class UpdateRequestedEntry(JournalEntry, frozen=True, kw_only=True, tag="update_requested"):
    """`everstep update` asked for a change of the running job."""

    identified_by = ("id",)

    id: str
    """The identifier of the `everstep update` request."""
    arguments: Sequence[str]
    """The new flags of the script."""
    replaces_all: bool
    """Whether the request replaces the script's whole command line, or the whole job file."""
    overrides: Sequence[str]
    """The new settings, in the form that `--set` takes."""
    keeps_code: bool
    """Whether the job keeps its code instead of reading the user's files again."""
    is_dry_run: bool
    """Whether the request is only checked, and not applied."""


class UpdateCheckedEntry(JournalEntry, frozen=True, kw_only=True, tag="update_checked"):
    """A worker checked a request of `everstep update`, and found what it changes."""

    id: str
    """The identifier of the `everstep update` request."""
    changes: Sequence[str]
    """A line for each flag, setting and file that changes."""


class UpdateAppliedEntry(JournalEntry, frozen=True, kw_only=True, tag="update_applied"):
    """The job trains with the change that `everstep update` requested."""

    identified_by = ("id",)

    id: str
    """The identifier of the `everstep update` request."""
    generation: int
    """The first recovery generation that runs with the requested change."""
    step: int
    """The first step that runs with the requested change."""
    loop: str = "megatron"
    """The value `megatron`."""
    settings: Mapping[str, Any]
    """The settings that differ from those at the job's start, by their dotted names."""
    replaced: Mapping[str, Any] = {}
    """The values that these settings had at the job's start."""


class UpdateRevertedEntry(JournalEntry, frozen=True, kw_only=True, tag="update_reverted"):
    """The job failed after `everstep update`, and returned to its previous command."""

    identified_by = ("id",)

    id: str
    """The identifier of the `everstep update` request."""
    generation: int
    """The recovery generation that tried the requested change."""
    step: int
    """The step at which the job continues without the requested change."""
    loop: str = "megatron"
    """The value `megatron`."""
    reason: str
    """The reason why the job failed with the requested change."""
    traceback: str
    """The traceback of the exception, or an empty string."""


class UpdateRefusedEntry(JournalEntry, frozen=True, kw_only=True, tag="update_refused"):
    """A request of `everstep update` was rejected, and the job continues unchanged."""

    identified_by = ("id",)

    id: str
    """The identifier of the `everstep update` request."""
    reason: str
    """The reason why the requested change was rejected."""


class UpdateSkippedEntry(JournalEntry, frozen=True, kw_only=True, tag="update_skipped"):
    """A request of `everstep update` changes nothing or was a dry run, so it was not applied."""

    identified_by = ("id",)

    id: str
    """The identifier of the `everstep update` request."""
    reason: str
    """The reason why the requested change was not applied."""


class SettingsChangedEntry(JournalEntry, frozen=True, kw_only=True, tag="settings_changed"):
    """`everstep update` has changed operating settings, while the job trained on."""

    identified_by = ("id",)

    id: str
    """The identifier of the `everstep update` request."""
    changed: Sequence[str]
    """The names of the settings in that request."""
    operating: Mapping[str, Any]
    """All such settings that updates now override, with a placeholder for `notify.command`."""


class NotifyTriedEntry(JournalEntry, frozen=True, kw_only=True, tag="notify_tried"):
    """`notify.command` has got the trial message of `everstep status --notify`."""

    request: str
    """The identifier of the request."""
    problem: str
    """How the command has failed, or an empty string."""


class ScaleRequestedEntry(JournalEntry, frozen=True, kw_only=True, tag="scale_requested"):
    """The job accepted a request of `everstep scale`.

    Each change of size also has a plan with the action `RESIZE`.
    """

    identified_by = ("request",)

    request: str
    """The identifier of the scaling request."""
    wanted: int
    """The requested number of replicas, or 0 for as many as fit on the job's nodes."""
    reason: str
    """The reason that the user gave for scaling the job."""


class ScaleRefusedEntry(JournalEntry, frozen=True, kw_only=True, tag="scale_refused"):
    """The job rejected a request of `everstep scale`, and keeps its size."""

    identified_by = ("request",)

    request: str
    """The identifier of the scaling request."""
    reason: str
    """The reason why the scaling request was rejected."""


class ScaleRevertedEntry(JournalEntry, frozen=True, kw_only=True, tag="scale_reverted"):
    """The job could not train with a new number of replicas, and returns to the previous number."""

    identified_by = ("generation",)

    request: str
    """The identifier of the latest scaling request."""
    wanted: int
    """The number of replicas that the job returns to."""
    reason: str
    """The reason why the job could not train at the new size."""
    generation: int
    """The recovery generation that returns to the previous size."""


class ScaledEntry(JournalEntry, frozen=True, kw_only=True, tag="scaled"):
    """The job trains with a new number of replicas."""

    identified_by = ("request", "generation")

    request: str
    """The identifier of the latest scaling request."""
    wanted: int
    """The requested number of replicas, or 0 for as many as fit on the job's nodes."""
    reason: str
    """The reason for the scaling request."""
    generation: int
    """The first recovery generation at the new size."""
    replicas: int
    """The number of replicas that the job has reached."""
    free: Sequence[int]
    """The nodes that the job does not need at this size."""


class RollbackRefusedEntry(JournalEntry, frozen=True, kw_only=True, tag="rollback_refused"):
    """The job rejected a request of `everstep rollback`, and keeps its state."""

    identified_by = ("request",)

    request: str
    """The identifier of the request."""
    reason: str
    """The reason why the request was rejected."""


class SaveAcceptedEntry(JournalEntry, frozen=True, kw_only=True, tag="save_accepted"):
    """The job accepted a request of `everstep checkpoint save`."""

    identified_by = ("request",)

    request: str
    """The identifier of the request."""
    generation: int
    """The newest recovery generation that had a plan."""
    step: int
    """The last step that was known to be finished. Any newer checkpoint answers the request."""


class SaveServedEntry(JournalEntry, frozen=True, kw_only=True, tag="save_served"):
    """The checkpoint for a request of `everstep checkpoint save` is complete."""

    identified_by = ("request",)

    request: str
    """The identifier of the request."""
    step: int
    """The last step that the checkpoint includes."""
    moved_to: str
    """Its directory if it lacks the script's own files, so that the job must not resume from it.
    Otherwise this is an empty string, and the checkpoint is in `--save`."""


class SaveRefusedEntry(JournalEntry, frozen=True, kw_only=True, tag="save_refused"):
    """A request of `everstep checkpoint save` gets no checkpoint."""

    identified_by = ("request",)

    request: str
    """The identifier of the request."""
    reason: str
    """The reason, such as the error of a failed save."""


class DrainRequestedEntry(JournalEntry, frozen=True, kw_only=True, tag="drain_requested"):
    """A node was asked to hand its work over to other nodes, or that request was withdrawn."""

    node: int
    """The number of the node to drain."""
    reason: str
    """The reason for draining the node, or an empty string if the request was withdrawn."""


class DrainWaitsEntry(JournalEntry, frozen=True, kw_only=True, tag="drain_waits"):
    """Nodes that are being drained keep working, because the job cannot continue without them."""

    nodes: Sequence[int]
    """The numbers of the nodes that cannot be drained yet."""
    reason: str
    """The reason why the job needs the nodes."""


class DrainedEntry(JournalEntry, frozen=True, kw_only=True, tag="drained"):
    """A drained node is not in use any more, and its agent may exit."""

    identified_by = ("node", "life")

    node: int
    """The number of the drained node."""
    life: int
    """The number of times that the node's agent has been started."""
