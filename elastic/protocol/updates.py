"""The messages of `everstep update`, which changes a running job.

An update changes the script's arguments or its code. A user sends `UpdateRequested`, and one worker
checks the new command while the job trains (`CheckUpdate`, `UpdateChecked`). The resulting `Update`
reaches the ranks in a plan. `elastic.controller.state.updates` makes the decisions.

Operating settings need no restart, and take a shorter way (`SettingsRequested`, `SettingsChanged`).
"""

from __future__ import annotations

import json
from typing import Any, Final

import msgspec

from everstep.elastic.protocol.topology import Member

TRIAL_STEPS: Final = 3
"""The number of steps after which the ranks take their first snapshot after `everstep update` has
changed their command. Until then, the job can return to the old command's last snapshot without
losing a committed step."""


class Update(msgspec.Struct, frozen=True, array_like=True):
    """The changes that `everstep update` made to the command that the job was started with."""

    id: str
    settings: str
    """The changed settings by their dotted names, as JSON."""
    shape: bytes = b""
    """The values that the planner needs (`planning.shape.command_shape`)."""
    files: bytes = b""
    """The user's changed source files, if any (`trainer.script.code_changes`)."""
    renamed_logs: tuple[str, ...] = ()
    """The options with which it renames logs. For the other logs, each node keeps its own names."""
    replaced: str = "{}"
    """The launch's own values of the changed settings, as JSON. They tell a later launch what the
    user has edited since."""

    def as_journaled(self) -> dict[str, Any]:
        """Return what the journal keeps of the update."""
        settings = json.loads(self.settings)
        return {"id": self.id, "settings": settings, "replaced": json.loads(self.replaced)}


class UpdateRequested(msgspec.Struct, frozen=True, tag="UpdateRequested", array_like=True):
    """A user's request to change the job's command. Key ``updates/<id>``."""

    id: str
    arguments: tuple[str, ...] = ()
    """Script flags to add. Each replaces an existing flag of the same name."""
    replaces_all: bool = False
    """Whether `arguments` replace the script's whole command line."""
    overrides: tuple[str, ...] = ()
    """The changed settings, in the syntax of --set."""
    keeps_code: bool = False
    """Whether the job keeps its code. Otherwise it loads the current files from disk."""
    is_dry_run: bool = False
    problem: str = ""
    """Why the sender has refused the change. The job only records that, for its status and log."""
    user: str = ""


class CheckUpdate(msgspec.Struct, frozen=True, tag="CheckUpdate", array_like=True):
    """The controller's order to one worker (`member`) to validate an `everstep update` request.

    `current` has the changes that earlier updates made to the job's command. Key
    ``commands/check-update``.
    """

    member: Member
    request: UpdateRequested
    current: Update | None


class UpdateChecked(msgspec.Struct, frozen=True, tag="UpdateChecked", array_like=True):
    """A worker's verdict on an `everstep update` request: the resulting `update` or a `problem`."""

    id: str
    update: Update | None = None
    changes: tuple[str, ...] = ()
    """A line for each flag, setting and file that differs from the current command."""
    problem: str = ""


class SettingsRequested(msgspec.Struct, frozen=True, tag="SettingsRequested", array_like=True):
    """A user's request to change operating settings. Key ``updates/<id>``."""

    id: str
    values: dict[str, Any]
    """The new values by their dotted names. In the store, notify.command is a placeholder."""
    problem: str = ""
    """Why the leader has refused the request's file. The job only records that."""
    user: str = ""


class SettingsChanged(msgspec.Struct, frozen=True, tag="SettingsChanged", array_like=True):
    """All operating settings that updates override in a launch. Key ``commands/settings``."""

    settings: str = "{}"
    """The `values`, as JSON."""
    requests: tuple[str, ...] = ()
    """The requests that this launch has applied."""
    newest: tuple[str, ...] = ()
    """The names that the last of them has set."""

    @property
    def values(self) -> dict[str, Any]:
        """The settings by their dotted names, with a placeholder for notify.command."""
        return dict(json.loads(self.settings))

    @property
    def is_trusted(self) -> bool:
        """Whether an update has set megatron.protection to `trusted`."""
        return self.values.get("megatron.protection") == "trusted"

    @property
    def trusts_saves(self) -> bool:
        """Whether an update has overruled the doubts about the script's saves."""
        return self.is_trusted or bool(self.values.get("megatron.stateless_saves"))

    def is_newer_than(self, other: SettingsChanged) -> bool:
        """Return whether this replaces `other`. A repeated write to the store may land late."""
        return (len(self.requests), bool(self.values)) > (len(other.requests), bool(other.values))


class TrialRequested(msgspec.Struct, frozen=True, tag="TrialRequested", array_like=True):
    """A user's request for a trial message through notify.command. Key ``requests/trial``."""

    id: str
    user: str = ""
