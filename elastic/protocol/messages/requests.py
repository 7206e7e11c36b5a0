"""The messages with which users and schedulers ask a running job for a change."""

from __future__ import annotations

import msgspec


class StopRequested(msgspec.Struct, frozen=True, tag="StopRequested", array_like=True):
    """A user or a process: the controller is to end the job. Key ``requests/stop``.

    `save`: with a checkpoint, if one can be written within ``checkpoint.grace_seconds``.
    """

    reason: str
    outcome: str = "interrupted"
    save: bool = False


class DrainRequested(msgspec.Struct, frozen=True, tag="DrainRequested", array_like=True):
    """A user, or a watcher of machines: others are to take over the work of `node`, if the job can
    do without it. Its agent stays. Without a `reason`, the node may work again. Key
    ``requests/drain/<node>``.
    """

    node: int
    reason: str = ""


class ScaleRequested(msgspec.Struct, frozen=True, tag="ScaleRequested", array_like=True):
    """A user or a scheduler: the job is to have so many `replicas`; 0: as many as its nodes hold.
    The answer repeats the `id`. Key ``requests/scale``."""

    id: str
    replicas: int
    reason: str


class HealRequested(msgspec.Struct, frozen=True, tag="HealRequested", array_like=True):
    """A user, to all agents and workers: an injected fault that has struck is over, and the devices
    that it took may be used again. Key ``commands/heal/<fault>``."""

    fault: int
