"""The messages with which users and schedulers ask a running job for a change.

A request's `user` is the name of whoever has run the command, or "" if no command has sent it.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec

from everstep.ntp.layout.ranges import Range

ASKED = "everstep stop was called"
"""The `reason` of a request from `everstep stop`."""


class StoppedBy(StrEnum):
    """How a user has stopped a job."""

    COMMAND = "command"
    SIGINT = "sigint"


class StopRequested(msgspec.Struct, frozen=True, tag="StopRequested", array_like=True):
    """A request from a user or a process to end the job. Key ``requests/stop``.

    With `save`, the job first saves a checkpoint if it can within ``checkpoint.grace_seconds``.
    """

    reason: str
    outcome: str = "interrupted"
    save: bool = False
    by_user: bool = False
    """Whether the request comes from `everstep stop`, after which the job must not be restarted."""
    is_urgent: bool = False
    """Whether the job may be killed at any moment, as after SIGTERM. Its snapshot is then written
    to disk before Megatron saves a checkpoint."""
    stopped_by: StoppedBy | None = None
    is_plain: bool = False
    """Whether `everstep stop` had no option about saving. A snapshot on disk is then enough, the
    job does not wait for failed storage, and its outcome is `interrupted` even if it has saved."""
    user: str = ""

    @classmethod
    def by_command(cls, *, save: bool | None, user: str = "") -> StopRequested:
        """Return the request of `everstep stop` with --save, --no-save or neither (None)."""
        request = cls(ASKED, by_user=True, stopped_by=StoppedBy.COMMAND, user=user)
        return msgspec.structs.replace(request, save=save is not False, is_plain=save is None)

    @classmethod
    def by_signal(cls, receiver: str, name: str, *, save: bool) -> StopRequested:
        """Return the request of a process that has received the signal `name`."""
        stopped_by = StoppedBy.SIGINT if name == "SIGINT" else None
        reason = f"{receiver} received {name}"
        return cls(reason, save=save, is_urgent=name == "SIGTERM", stopped_by=stopped_by)


class TimeLimitNear(msgspec.Struct, frozen=True, tag="TimeLimitNear", array_like=True):
    """A request to save a checkpoint and train on. Key ``requests/time-limit``."""

    end_time: int
    """The allocation's limit as a Unix time. Several nodes ask, and each limit gets one save."""


class CheckpointRequested(msgspec.Struct, frozen=True, tag="CheckpointRequested", array_like=True):
    """A request from `everstep checkpoint save`. Key ``requests/checkpoint/<id>``.

    The answer is a `SaveServedEntry` or a `SaveRefusedEntry`.
    """

    id: str
    user: str = ""


class Relaunch(msgspec.Struct, frozen=True, array_like=True):
    """A job's request that its launchers start it again at once, with other settings."""

    reason: str
    """A clause that fits after "because", and optionally "; " and a remedy."""
    derived: str = ""
    """The settings that the ranks have derived from the script, as JSON. Without any, the command
    is launched without hooks."""
    error: str = ""
    """The error for which the job would have halted, if the hooks are only suspected of it."""
    settings: str = ""
    """In place of `derived`, the settings with which a job gets its hooks back, as JSON."""


class DrainSource(StrEnum):
    """Who asked to drain a node. A cluster manager withdraws only its own drain requests."""

    USER = "user"
    KUBERNETES = "Kubernetes"
    SLURM = "Slurm"


class DrainRequested(msgspec.Struct, frozen=True, tag="DrainRequested", array_like=True):
    """A request from a user or a node watcher to drain a node. Key ``requests/drain/<node>``.

    Other nodes take over the work if the job can run without the node. The node's agent keeps
    running. A request with an empty `reason` returns the node to service.
    """

    node: int
    reason: str = ""
    source: DrainSource | None = None
    """Who asked for the drain. It is None in a withdrawal."""
    user: str = ""

    def belongs_to_another(self, manager: DrainSource) -> bool:
        """Return whether somebody other than this cluster manager wants the node drained."""
        return bool(self.reason) and self.source is not manager


class ScaleRequested(msgspec.Struct, frozen=True, tag="ScaleRequested", array_like=True):
    """A request from a user or a scheduler to resize the job. Key ``requests/scale``.

    If `replicas` is 0, the job uses as many replicas as fit on its nodes. The answer, a
    `ScaleState`, repeats the `id`.
    """

    id: str
    replicas: int
    reason: str
    user: str = ""


class RollbackRequested(msgspec.Struct, frozen=True, tag="RollbackRequested", array_like=True):
    """A request from `everstep rollback`. Key ``requests/rollback/<id>``.

    The job abandons `step` and all later steps, so it keeps at most `step` iterations. From then on
    it skips the steps in `skips`. The answer is a `RollbackEntry` or a `RollbackRefusedEntry`.
    """

    id: str
    step: int
    skips: tuple[Range, ...] = ()
    user: str = ""


class HealRequested(msgspec.Struct, frozen=True, tag="HealRequested", array_like=True):
    """A user's request to end an injected fault that has fired, and to use its devices again.

    All agents and workers receive this message. Key ``commands/heal/<fault>``.
    """

    fault: int
    user: str = ""
