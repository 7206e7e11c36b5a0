"""The messages that change a running job: its arguments or its code on Megatron's loop, and its
training stages on everstep's.

Pure. A user asks (`UpdateRequested`), one worker checks the new command while the job trains
(`CheckUpdate`, `UpdateChecked`), and the resulting `Update` reaches the ranks in a plan.
`elastic.controller.updates` decides.
"""

from __future__ import annotations

from typing import Final

import msgspec

from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.ranges import Range

TRIAL_STEPS: Final = 3
"""The ranks take their first snapshot with a new command after so many steps. Until then the newest
snapshot is the one of the old command, so the job can return to it and lose no committed step."""


class Update(msgspec.Struct, frozen=True, array_like=True):
    """How a command differs from the one that the job was started with."""

    id: str
    settings: str
    """JSON: the settings that differ, by their dotted names."""
    shape: bytes = b""
    """What the planner of Megatron's loop needs of these (`elastic.planning.command_shape`)."""
    files: bytes = b""
    """The user's files that differ (`trainer.script.code_changes`); empty if none does."""


class UpdateRequested(msgspec.Struct, frozen=True, tag="UpdateRequested", array_like=True):
    """A user: change the job's command. Key ``requests/update/<id>``."""

    id: str
    arguments: tuple[str, ...] = ()
    """Flags of the script, each of which is added or takes the place of the flag of its name."""
    replaces_all: bool = False
    """Whether `arguments` are the script's whole command line instead. On everstep's loop: whether
    `overrides` come from a job file, and so describe the whole run and not only its future."""
    overrides: tuple[str, ...] = ()
    """Settings, as --set takes them."""
    keeps_code: bool = False
    """Whether the job keeps its code. Otherwise it takes the files as they are on the disk."""
    is_dry_run: bool = False


class CheckUpdate(msgspec.Struct, frozen=True, tag="CheckUpdate", array_like=True):
    """Controller: `member` is to check a request against the `current` command. Key
    ``commands/check-update``."""

    member: Member
    request: UpdateRequested
    current: Update | None
    step: int = 0
    """The earliest step from which the update can hold."""
    left_out: tuple[Range, ...] = ()
    """As in a plan."""
    has_deferred: bool = False
    """Whether the run has deferred samples to later steps, so that its plans count them."""


class UpdateChecked(msgspec.Struct, frozen=True, tag="UpdateChecked", array_like=True):
    """Worker: request `id` amounts to this `update`, or else has a `problem`."""

    id: str
    update: Update | None = None
    changes: tuple[str, ...] = ()
    """A line for each flag, setting and file that differs from the current command."""
    diff: str = ""
    """The beginning of the unified diff of these files."""
    problem: str = ""
