"""Names of a job's keys in the store, under ``/everstep/<job>/``, and the encoding of their values.

Pure. Most keys hold a message (`elastic.protocol.messages`), and its type and fields give the key:
`key_of`, `encode`, `decode`. The others have a function each, and hold plain numbers or names.

Keys are replaced, and carry their generation inside, so that ten thousand reports need not be
deleted after each failure. Failures stay: they keep a late record of a dead worker from being
believed.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping

import msgspec

from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    ComponentFault,
    DrainRequested,
    Failed,
    FaultFiredNotice,
    Fence,
    Finalize,
    HealRequested,
    Leave,
    NewFault,
    NodeAlive,
    NodeProgress,
    NodeReport,
    Quiesce,
    RemoveOld,
    SaveRequested,
    ScaleRequested,
    ScaleState,
    Stop,
    StopRequested,
    StoreMessage,
    WholePlan,
    WriteSnapshot,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.updates import CheckUpdate, UpdateRequested

AGENTS = "agents/"
_PATHS: Mapping[type[StoreMessage], str] = {
    Quiesce: "commands/quiesce",
    Adopt: "plan/{0.plan.generation}",
    PlanChange: "plan/{0.generation}",
    WholePlan: "whole",
    Fence: "commands/fence/{0.member.device}",
    Leave: "commands/leave/{0.node}",
    SaveRequested: "commands/save/{0.tier}",
    Finalize: "commands/seal/{0.tier}",
    RemoveOld: "commands/remove",
    WriteSnapshot: "commands/write-snapshot",
    CheckUpdate: "commands/check-update",
    Stop: "commands/stop",
    StopRequested: "requests/stop",
    DrainRequested: "requests/drain/{0.node}",
    UpdateRequested: "requests/update/{0.id}",
    ScaleRequested: "requests/scale",
    ScaleState: "scale",
    FaultFiredNotice: "commands/struck/{0.fault}",
    NewFault: "commands/inject/{0.fault}",
    HealRequested: "commands/heal/{0.fault}",
    ProfileRequested: "commands/profile",
    AgentRecord: AGENTS + "{0.node}",
    Failed: "events/{0.failure.id}",
    ComponentFault: "events/fault{0.fault}",
    NodeAlive: "alive/{0.node}",
    NodeReport: "reports/{0.node}",
    NodeProgress: "progress/{0.node}",
}
"""What follows the prefix of the job in the key of a message, which is `{0}`."""
_MESSAGES = frozenset(path.partition("/")[0] for path in _PATHS.values())
_DECODER: msgspec.msgpack.Decoder[StoreMessage] = msgspec.msgpack.Decoder(StoreMessage)
_COMPRESSED = b"\x78"
"""The first byte of zlib's data, and of no message, which is a map or an array."""
COMPRESS_BYTES = 16_384
"""Longer values are compressed: etcd takes 1.5 MB, and a whole plan of 80,000 workers has 4 MB."""


def token_key(job: str) -> str:
    """What the job's processes know each other by. It is not below `job_prefix`, which more may
    read."""
    return f"/everstep-tokens/{job}"


def key_of(job: str, message: StoreMessage) -> str:
    """The key that `message` is written under."""
    return job_prefix(job) + _PATHS[type(message)].format(message)


def job_prefix(job: str) -> str:
    """Prefix of all keys of a job."""
    return f"/everstep/{job}/"


def leader_key(job: str) -> str:
    """The name of the leading candidate, which created this key; see `elastic.leader.election`."""
    return f"{job_prefix(job)}leader"


def launcher_key(job: str) -> str:
    """The launcher of a job, under its lease, with its name."""
    return f"{job_prefix(job)}launcher"


def controller_key(job: str, name: str) -> str:
    """A controller, be it leader or standby, under its lease, with its name."""
    return f"{job_prefix(job)}controllers/{name}"


def position_key(job: str) -> str:
    """The revision up to which the run's files are written."""
    return f"{job_prefix(job)}written"


def notice_key(job: str) -> str:
    """Where the leader notifies the launcher that the run's files cannot be written."""
    return f"{job_prefix(job)}notice"


def settings_key(job: str) -> str:
    """The settings that all processes of the job must have been started with."""
    return f"{job_prefix(job)}settings"


def protocol_key(job: str) -> str:
    """The protocol that the job's processes speak; see `elastic.launch.upgrade`."""
    return f"{job_prefix(job)}protocol"


def start_key(job: str) -> str:
    """For which start in an allocation the store was made ready."""
    return f"{job_prefix(job)}start"


def folder_key(job: str, setting: str) -> str:
    """By what the processes of the job know the folder that `setting` names."""
    return f"{job_prefix(job)}folders/{setting}"


def boot_key(job: str, boot: str) -> str:
    """When a host booted, whose time since then is named `boot`; see `elastic.store.job_clock`."""
    return f"{job_prefix(job)}boots/{boot}"


def plan_key(job: str, generation: int) -> str:
    """The plan of a generation, published once."""
    return f"{job_prefix(job)}plan/{generation}"


def whole_plan_key(job: str) -> str:
    """The plan that the first published change follows, once older plans were deleted."""
    return f"{job_prefix(job)}whole"


def life_key(job: str, node: int) -> str:
    """Prefix of one key for each life of a node's agent, so that each gets a number of its own."""
    return f"{job_prefix(job)}lives/{node}"


def agent_key(job: str, node: int) -> str:
    """The record of a node's agent."""
    return f"{job_prefix(job)}{AGENTS}{node}"


def node_of_agent(job: str, key: str) -> int | None:
    """The node whose agent's record `key` is; None if it is another key."""
    path = key.removeprefix(job_prefix(job))
    return int(path.removeprefix(AGENTS)) if path.startswith(AGENTS) else None


def encode(message: StoreMessage) -> bytes:
    """The value of a key. Not JSON, which has no number for a loss that is not finite."""
    value = msgspec.msgpack.encode(message)
    return zlib.compress(value, level=1) if len(value) > COMPRESS_BYTES else value


def decode(job: str, key: str, value: bytes) -> StoreMessage | None:
    """Inverse of `encode`; None where `key` holds no message.

    Raises msgspec.ValidationError or zlib.error for a foreign value.
    """
    kind = key.removeprefix(job_prefix(job)).partition("/")[0]
    if kind not in _MESSAGES:
        return None
    if value[:1] == _COMPRESSED:
        value = zlib.decompress(value)
    return _DECODER.decode(value)
